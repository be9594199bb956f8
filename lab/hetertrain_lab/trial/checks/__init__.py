"""The checks of a task, its data, its updates and its release, before and after a trial.

It may import what ``trial`` may.
"""
