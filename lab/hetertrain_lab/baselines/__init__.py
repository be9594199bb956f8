"""What a fleet's learning is measured against, in the benchmarks, the demo and ``try``.

Every side averages its models and chooses one on validation data as a job does (``choice``).

It may import ``sim`` and the layers below.
"""
