"""The fleet's nodes: enrolment, heartbeats, events and the census.

It may import ``access``, ``replicas`` and the layers below.
"""
