"""Prepares and restores the process in which a trial runs, and starts those that run beside it.

It may import what ``trial`` may.
"""
