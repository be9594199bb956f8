"""A training node: its state machine, its local model, and its unmerged updates."""
