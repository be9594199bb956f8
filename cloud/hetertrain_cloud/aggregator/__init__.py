"""One job's aggregator: its driver, its journal and its processes."""
