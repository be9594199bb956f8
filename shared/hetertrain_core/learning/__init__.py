"""The learning method: its formulas, their numbers, and a model as a vector. Nothing here does I/O.

It may import ``codec`` and the layers below.
"""
