"""Reads a vehicle's live signals, for its agent and for applications.

``sources`` report samples, ``table`` holds the newest until they expire, and ``grid`` turns them
into the rows that a log of the same samples gives. ``settings`` has the owner's source and consent.

It may import what ``_data`` may.
"""
