"""The statistics and rules by which the cloud judges models and releases. Nothing here does I/O.

It may import nothing else of ``hetertrain_cloud``.
"""
