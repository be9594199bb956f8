"""Which nodes are members, and which of them train now.

It may import what ``aggregation`` may.
"""
