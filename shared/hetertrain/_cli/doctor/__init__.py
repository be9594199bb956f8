"""``doctor``: finds the layer that fails between a node and its fleet.

It may import what ``_cli`` may.
"""
