"""The algebra of merging: admission gate, weights, exact sums and the server step."""
