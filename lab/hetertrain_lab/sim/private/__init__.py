"""A private job in the simulator: its processes, its key holder and its invariants.

It may import what ``sim`` may.
"""
