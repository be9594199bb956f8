"""A trainer's part in offsetting a classifier's logits; ``learning.classes`` explains it.

It may import what ``trainer`` may.
"""
