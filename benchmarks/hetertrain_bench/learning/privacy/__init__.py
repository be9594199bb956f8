"""What privacy costs and whether it holds: ``bench privacy`` and ``bench private-fleets``.

It may import what ``learning`` may.
"""
