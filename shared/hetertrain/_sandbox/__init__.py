"""Runs a task's code in a confined process, for vehicles, operators and the cloud.

It may import ``_data`` and the layers below.
"""
