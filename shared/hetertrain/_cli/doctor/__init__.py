"""``doctor``: finds the layer that fails between a node and its fleet."""
