"""Benchmarks of the cloud and gateways under the load of a large fleet.

It may import what ``hetertrain_bench`` may.
"""
