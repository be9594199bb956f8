"""Connects the worker of a plain job to the vehicle's disk, link and trainer.

It may import ``worker`` and the layers below.
"""
