"""Jobs: their specification, state, code and models, and the checks on their results.

It may import ``nodes`` and the layers below.
"""
