"""The parts of ``bench month``: a month and a year of a fleet that is mostly parked.

It may import what ``learning`` may.
"""
