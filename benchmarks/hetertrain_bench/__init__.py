"""The benchmarks behind ``hetertrain bench``. They run from a checkout, and are not in the wheel.

It may import ``hetertrain_lab`` and the layers below.
"""
