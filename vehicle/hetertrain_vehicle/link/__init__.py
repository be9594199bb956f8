"""Keeps a vehicle connected: to its broker, to the right shard, and with a valid certificate.

It may import ``part`` and the layers below.
"""
