"""The aggregator of a private job: ``batches`` collects masked reports, ``journal`` keeps them, and
``driver`` has the key holder open each batch and makes a version of its sum.

It may import what ``aggregator`` may.
"""
