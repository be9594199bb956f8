"""The state machine by which a signed release spreads through a fleet. Nothing here does I/O.

It may import what ``releases`` may.
"""
