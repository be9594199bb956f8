"""Both ends of the conversation between a node and its aggregator, and the loop of a service.

It may import ``identity`` and the layers below.
"""
