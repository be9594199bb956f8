"""Random fleets, releases, depots and hostile peers, which search for a broken promise.

It may import what ``sim`` may.
"""
