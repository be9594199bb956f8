"""Packs and verifies a task's code, and finds the libraries that it needs.

It may import what ``releases`` may.
"""
