"""Experiments with the disagreement of two models: whole releases, and the CPU time."""
