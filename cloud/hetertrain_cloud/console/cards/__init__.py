"""The cards that several screens show, such as a rollout or a model's quality.

It may import what ``console`` may.
"""
