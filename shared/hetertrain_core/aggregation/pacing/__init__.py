"""Which nodes are members, and which of them train now."""
