"""Generated street scenes: ``python scenes.py FOLDER`` writes them for two cars."""

import sys
from pathlib import Path

import numpy as np

HEIGHT, WIDTH, OBJECTS_MAX = 48, 64, 3
SIZES = ((16, 10), (7, 16))  # The usual width and height of a car and of a pedestrian.


def scene(random, light):
    """Return an image, and a row of x1, y1, x2, y2 and class for each object, padded with -1."""
    image = random.normal(0.3, 0.03, (3, HEIGHT, WIDTH))
    image[:, : HEIGHT // 4] += 0.2  # the sky
    objects, lane_width = np.full((OBJECTS_MAX, 5), -1, np.float32), WIDTH // OBJECTS_MAX
    for row, lane in enumerate(random.permutation(OBJECTS_MAX)[: random.integers(1, 4)]):
        label = random.integers(len(SIZES))
        width, height = (random.uniform(0.8, 1.2) * np.array(SIZES[label])).astype(int)
        x = lane * lane_width + random.integers(lane_width - width)
        y = random.integers(HEIGHT // 4, HEIGHT - height)
        image[:, y : y + height, x : x + width] = random.uniform(0.5, 0.9, (3, 1, 1))
        objects[row] = x, y, x + width, y + height, label
    return (light * image).astype(np.float32), objects


def scenes(count, seed, light=1.0):
    """Return the images and the objects of several scenes."""
    random = np.random.default_rng(seed)
    return map(np.stack, zip(*(scene(random, light) for _ in range(count)), strict=True))


if __name__ == "__main__":
    for seed, (car, light) in enumerate({"day": 1.0, "dusk": 0.6}.items()):
        (folder := Path(sys.argv[1], car)).mkdir(parents=True, exist_ok=True)
        for part, (name, count) in enumerate({"train": 400, "held_out": 60}.items()):
            images, objects = scenes(count, (seed, part), light)
            np.savez(folder / name, images=images, objects=objects)
