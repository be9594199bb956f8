"""A node's end of the protocol.

It may import what ``link`` may.
"""
