"""The messages between nodes, with their frames, topics and transfers. Nothing here does I/O.

It may import ``learning`` and the layers below.
"""
