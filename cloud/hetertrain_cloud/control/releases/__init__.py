"""The control plane's side of packages and releases: records, files, rollouts and verdicts.

It may import ``shards``, ``coverage``, ``queries`` and the layers below.
"""
