"""A trainer's part in fixing BatchNorm's statistics; ``learning.batch_norm`` has the cloud's."""
