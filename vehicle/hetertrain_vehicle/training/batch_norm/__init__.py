"""A trainer's part in fixing BatchNorm's statistics; ``core.batch_norm`` has the cloud's."""
