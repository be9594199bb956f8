"""The dry run, which takes a task through what the cloud and a vehicle will do with it.

It may import ``recording`` and the layers below.
"""
