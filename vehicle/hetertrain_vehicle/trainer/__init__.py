"""The trainer, its process, and the agent's supervision of it.

It may import ``driver`` and the layers below.
"""
