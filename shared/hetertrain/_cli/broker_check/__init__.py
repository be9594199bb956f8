"""``hetertrain broker check``: tests what a broker supports, and what load it carries.

It may import what ``_cli`` may.
"""
