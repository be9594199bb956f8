"""Runs a vehicle's released model in the application's process, without torch.

The agent imports ``released``, so nothing is imported here.

It may import ``_sandbox`` and the layers below.
"""
