"""The parts of ``bench models``: its tasks, its sides in virtual time, and its real processes.

It may import what ``hetertrain_bench`` may.
"""
