"""Matches predictions with their later truths, and reports the errors to the agent.

It may import what ``_inference`` may.
"""
