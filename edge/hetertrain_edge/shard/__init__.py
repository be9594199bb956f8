"""A shard or a depot: one process that runs a Mosquitto, and a gateway for each job.

It may import ``service`` and the layers below.
"""
