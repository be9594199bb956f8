"""What a fleet's learning is measured against, in the benchmarks, the demo and ``try``.

Every side averages its models and chooses one on validation data as a job does (``choice``). In a
benchmark, each also gets the same search for its learning rate (``tuning``), and the chosen model
is scored on other data.

It may import ``sim`` and the layers below.
"""
