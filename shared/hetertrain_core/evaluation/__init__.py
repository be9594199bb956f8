"""Pools the metrics of nodes, compares models, and finds outliers. Nothing here does I/O.

It may import ``protocol`` and the layers below.
"""
