"""Benchmarks of how well and how fast a fleet learns.

It may import what ``hetertrain_bench`` may.
"""
