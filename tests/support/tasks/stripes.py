"""A small data set in the files of Fashion-MNIST."""

import gzip
from pathlib import Path

import numpy as np

IMAGES = 2000


def write_stripes(directory: Path) -> Path:
    """Write noisy images whose label is the place of a bright row; return the folder."""
    rng = np.random.default_rng(0)
    labels = rng.integers(10, size=IMAGES, dtype=np.uint8)
    pixels = rng.integers(32, size=(IMAGES, 28, 28), dtype=np.uint8)
    pixels[np.arange(IMAGES), 3 * labels] = 255
    for part in ("train", "t10k"):
        for kind, header, content in (("images-idx3", 16, pixels), ("labels-idx1", 8, labels)):
            packed = gzip.compress(bytes(header) + content.tobytes(), 0)
            (directory / f"{part}-{kind}-ubyte.gz").write_bytes(packed)
    return directory
