"""The pipe and the shared memory between an agent and its trainer.

It may import what ``transport`` may.
"""
