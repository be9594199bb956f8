"""Computes the statistics of boxes and masks for ``hetertrain.metrics``, and checks their inputs.

It may import ``errors``.
"""
