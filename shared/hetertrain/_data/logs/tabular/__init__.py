"""Turns a table of any format into signals: it finds the time, the units and the sources.

It may import what ``logs`` may.
"""
