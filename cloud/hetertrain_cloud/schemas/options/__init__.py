"""The options of a job, from which the API, the commands and the console take theirs.

It may import what ``schemas`` may.
"""
