"""``doctor``: finds the layer that fails between a node and its fleet."""

from hetertrain.moved import forward

__getattr__ = forward(__name__, "run")
