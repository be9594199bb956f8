"""Benchmarks of the cloud and gateways under the load of a large fleet."""
