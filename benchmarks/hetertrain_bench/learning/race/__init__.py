"""The part of ``bench month`` in which large fleets race tuned baselines.

It may import what ``learning`` may.
"""
