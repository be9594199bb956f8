"""The work behind a request that spans several subjects, or that must also reach the broker."""
