"""Benchmarks of the time, memory and traffic that one node needs."""
