"""A trainer's part in fixing BatchNorm's statistics; ``learning.batch_norm`` explains it.

It may import what ``trainer`` may.
"""
