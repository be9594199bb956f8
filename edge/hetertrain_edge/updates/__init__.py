"""A cell's updates and versions: the backlog, forwarding, and versions made offline.

It may import ``shard_contract``.
"""
