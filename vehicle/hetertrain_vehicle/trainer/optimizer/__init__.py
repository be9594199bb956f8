"""The optimiser's state: its schedule, its second moment and its master weights.

It may import what ``trainer`` may.
"""
