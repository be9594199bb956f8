"""An aggregator's end of the protocol, in the cloud or in a gateway.

It may import what ``link`` may.
"""
