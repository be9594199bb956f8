"""The control plane, which manages the fleet's nodes, users, jobs and releases through one API.

It may import ``text`` and the layers below.
"""
