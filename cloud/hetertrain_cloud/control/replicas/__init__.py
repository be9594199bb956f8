"""Several control planes: which one leads, and what followers ask of it.

It may import ``limiter``, ``stores`` and the layers below.
"""
