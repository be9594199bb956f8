"""The model and the update by which benchmarks measure speed."""

RESNET18_PARAMETERS = 11_689_512
DENSITY = 0.01
BYTES_PER_KEPT = 1.2
"""About what a value and its place take at 1 % density."""
