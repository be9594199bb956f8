"""The trainer's process with its limits, and the agent's supervision of it.

It may import what ``trainer`` may.
"""
