"""The deterministic simulator: production's drivers in virtual time.

It may import ``page`` and the layers below.
"""
