"""The aggregator's state machine, and the pools that only it keeps. Nothing here does I/O.

It may import what ``aggregator`` may.
"""
