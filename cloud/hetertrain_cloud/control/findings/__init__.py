"""What is wrong with a node or a job, judged from its heartbeats, results and releases.

It may import ``depots`` and the layers below.
"""
