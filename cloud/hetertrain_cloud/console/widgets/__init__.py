"""Forms, lists, charts and the other elements of which screens are built.

It may import what ``console`` may.
"""
