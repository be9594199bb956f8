"""Deals Fashion-MNIST to three vehicles, each with 80 % of its images from its own classes."""

import argparse
import gzip
from pathlib import Path

import numpy as np

CLASSES = {"car-1": (0, 1, 2), "car-2": (3, 4, 5), "car-3": (6, 7, 8, 9)}
OWN_IMAGES, OTHER_IMAGES, HELD_OUT_IMAGES = 2560, 640, 200


def read(source, part):
    """Return images of 32 by 32 pixels, and their labels."""
    images, labels = (
        np.frombuffer(gzip.decompress((source / name).read_bytes()), np.uint8, offset=header)
        for name, header in (
            (f"{part}-images-idx3-ubyte.gz", 16),
            (f"{part}-labels-idx1-ubyte.gz", 8),
        )
    )
    return np.pad(images.reshape(-1, 28, 28), ((0, 0), (2, 2), (2, 2))), labels.astype(np.int64)


def main(arguments=None):
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("source", type=Path, help="the folder with the data set's four .gz files")
    parser.add_argument("output", type=Path, help="output: a folder for each vehicle, and test.npz")
    given = parser.parse_args(arguments)
    try:
        (images, labels), test = read(given.source, "train"), read(given.source, "t10k")
    except (OSError, EOFError, ValueError) as error:
        parser.error(f"cannot read Fashion-MNIST: {error}")
    for index, (name, classes) in enumerate(CLASSES.items()):
        pool = np.arange(index, len(labels), len(CLASSES))
        is_own = np.isin(labels[pool], classes)
        rows = np.concatenate((pool[is_own][:OWN_IMAGES], pool[~is_own][:OTHER_IMAGES]))
        held_out, train = np.split(np.random.default_rng(0).permutation(rows), [HELD_OUT_IMAGES])
        (folder := given.output / name).mkdir(parents=True, exist_ok=True)
        np.savez(folder / "train.npz", images=images[train], labels=labels[train])
        np.savez(folder / "held_out.npz", images=images[held_out], labels=labels[held_out])
    np.savez(given.output / "test.npz", images=test[0], labels=test[1])


if __name__ == "__main__":
    main()
