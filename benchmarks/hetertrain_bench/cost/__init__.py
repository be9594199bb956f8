"""Benchmarks of the time, memory and traffic that one node needs.

It may import what ``hetertrain_bench`` may.
"""
