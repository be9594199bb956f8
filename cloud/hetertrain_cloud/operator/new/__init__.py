"""``hetertrain new``, which writes a working task with sample data.

It may import what ``operator`` may.
"""
