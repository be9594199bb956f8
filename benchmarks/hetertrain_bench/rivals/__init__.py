"""The race against Flower and NVIDIA FLARE that ``hetertrain bench rivals`` runs.

It may import what ``hetertrain_bench`` may.
"""
