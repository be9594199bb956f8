"""The commands for fleet statistics and private evaluations.

It may import what ``operator`` may.
"""
