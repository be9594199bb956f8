"""The leader's periodic tasks.

It may import ``alerts`` and the layers below.
"""
