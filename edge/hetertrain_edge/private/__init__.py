"""A gateway's part in private jobs.

It may import ``updates`` and the layers below.
"""
