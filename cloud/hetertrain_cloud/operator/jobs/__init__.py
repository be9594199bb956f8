"""The commands that package a task, and that create, change, track and delete jobs.

It may import what ``operator`` may.
"""
