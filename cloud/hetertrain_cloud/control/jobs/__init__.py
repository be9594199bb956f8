"""Jobs: their specification, state, code and models, and the checks on their results."""
