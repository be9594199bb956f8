"""The demo: a fleet of real processes on one machine."""

from hetertrain.moved import forward

__getattr__ = forward(__name__, "run")
