"""Loads a release's ONNX graph, and fits an application's arrays to it.

It may import what ``_inference`` may.
"""
