"""Does a whole release get the right verdict? A part of ``bench month``; start with ``runs``.

It may import what ``learning`` may.
"""
