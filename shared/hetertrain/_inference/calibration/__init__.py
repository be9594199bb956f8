"""Adapts a released model's outputs to one vehicle.

It may import what ``_inference`` may.
"""
