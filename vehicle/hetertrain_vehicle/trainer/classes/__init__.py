"""A trainer's part in offsetting a classifier's logits; ``learning.classes`` has the cloud's."""
