"""Errors, settings, logging, text and child processes. Nothing here knows about learning.

It may import nothing else of ``hetertrain_core``.
"""
