"""Fixes BatchNorm's statistics where vehicles differ, as in FixBN (Zhong et al., arXiv 2303.06530).

A batch holds one vehicle's data, so BatchNorm subtracts what distinguishes that vehicle. Nodes
measure their batches (``reports``), the cloud compares them (``batch_norm_watch``), and its
decision becomes a part of the model (``layers``). Further reports show whether the fixed statistics
fit.

It may import what ``learning`` may.
"""
