"""Judges a release by a vehicle's own errors: as a shadow, in its canary period and afterwards.

It may import what ``releases`` may.
"""
