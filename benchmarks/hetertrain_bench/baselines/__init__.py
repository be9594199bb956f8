"""The methods against which benchmarks measure a fleet's learning.

Every side averages its models and chooses one on validation data as a job does. Each also gets the
same search for its learning rate (``tuning``), and the chosen model is scored on other data.

It may import what ``hetertrain_bench`` may.
"""
