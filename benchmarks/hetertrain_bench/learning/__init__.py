"""Benchmarks of how well and how fast a fleet learns."""
