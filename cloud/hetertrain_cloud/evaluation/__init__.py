"""How the cloud evaluates a job's versions and picks the best one.

It may import ``text`` and the layers below.
"""
