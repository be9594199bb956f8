"""Experiments with convolutional networks that cars train in turns."""
