"""The work behind a request that spans several subjects, or that must also reach the broker.

It may import ``alerts`` and the layers below.
"""
