"""Gives the trainer its batches, and notices new data.

It may import what ``trainer`` may.
"""
