"""The owner's commands: ``doctor``, ``inspect``, ``predict``, ``reset`` and those for recordings.

It may import ``agent`` and the layers below.
"""
