"""Secure aggregation with differential privacy, as docs/reference/protocol/privacy.md specifies it.

A vehicle clips and masks a vector (``masking``) under a ``plan`` that a key holder has signed. The
cloud adds a batch of ``reports``. The key holder answers once with the sum of their masks minus
noise, which may be correlated over batches (``correlation``). ``accounting`` gives the ε.

Nothing here does I/O. ``cryptography`` is imported on first use, so that an idle agent stays small.

It may import ``link`` and the layers below.
"""
