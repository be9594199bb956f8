"""A node's end of the protocol."""
