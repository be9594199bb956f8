"""Admits, weighs and sums updates, and paces the nodes that send them. Nothing here does I/O.

It may import ``evaluation`` and the layers below.
"""
