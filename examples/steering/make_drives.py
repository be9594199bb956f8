"""Generates drives for three cars: ``python make_drives.py FOLDER``. Nothing in them is real.

Each drive is an H.264 video of a drawn road, and a candump log of the angle that bends the road.
"""

import sys
from datetime import UTC, datetime
from pathlib import Path

import av
import numpy as np

CARS = {"motorway": (10, 1.0), "town": (45, 0.8), "night": (25, 0.3)}  # degrees, brightness
DRIVES, SECONDS, FRAME_RATE, CAN_RATE = 8, 10, 10, 50
HEIGHT, WIDTH = 48, 64


def draw_road(angle):
    nearness = np.linspace(-0.5, 1, HEIGHT)[:, None, None]
    centre = angle / 60 * (1 - nearness) ** 2
    distance = abs(np.linspace(-1, 1, WIDTH)[:, None] - centre)
    road = np.clip(12 * (0.1 + 0.7 * nearness - distance), 0, 1)
    return np.where(nearness < 0, (140, 180, 235), road * 150 + (1 - road) * (50, 110, 45))


def write_drive(folder, start, swing, brightness, random):
    times = np.arange(SECONDS * CAN_RATE) / CAN_RATE
    angles = swing * np.sin(random.uniform(0.4, 1.2) * times + random.uniform(0, 2 * np.pi))
    name = f"{datetime.fromtimestamp(start, UTC):%Y%m%d_%H%M%S}"
    with (folder / f"{name}.log").open("w") as log:
        for time, angle in zip(times, angles, strict=True):
            data = round(10 * angle).to_bytes(2, "little", signed=True)
            log.write(f"({start + time:.6f}) can0 100#{data.hex()}\n")
    with av.open(folder / f"{name}.mkv", "w") as video:
        stream = video.add_stream("libx264", FRAME_RATE, {"g": "30"}, width=WIDTH, height=HEIGHT)
        for angle in angles[:: CAN_RATE // FRAME_RATE]:
            image = random.normal(brightness * draw_road(angle), 4).clip(0, 255)
            video.mux(stream.encode(av.VideoFrame.from_ndarray(image.astype(np.uint8))))
        video.mux(stream.encode())


if __name__ == "__main__":
    if len(sys.argv) != 2 or Path(sys.argv[1]).exists():
        sys.exit("Name a folder that does not exist yet: python make_drives.py FOLDER")
    for number, (car, conditions) in enumerate(CARS.items()):
        (folder := Path(sys.argv[1], car)).mkdir(parents=True)
        random = np.random.default_rng(number)
        for day in range(DRIVES):
            write_drive(folder, 1_790_003_600 + 86_400 * day + 3600 * number, *conditions, random)
        print(f"{folder}: {DRIVES} generated drives")
