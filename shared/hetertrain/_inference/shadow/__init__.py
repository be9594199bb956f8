"""Runs a second model beside the active one, and compares their outputs.

It may import what ``_inference`` may.
"""
