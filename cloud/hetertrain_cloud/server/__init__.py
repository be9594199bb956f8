"""The cloud's processes: control plane and console in one, and the supervisor of them all.

It may import ``cluster`` and the layers below.
"""
