"""Evaluation results: metrics, their pooling over nodes, outliers and divergence."""
