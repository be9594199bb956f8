"""Shares one car's recording among several: ``python split_tub.py TUB FOLDER CARS``."""

import csv
import shutil
import sys
from pathlib import Path

from hetertrain import read_table

if len(sys.argv) != 4 or Path(sys.argv[2]).exists() or not sys.argv[3].isdecimal():
    sys.exit("Name a folder that does not exist yet: python split_tub.py TUB FOLDER CARS")
tub, count = Path(sys.argv[1]), int(sys.argv[3])
rows = read_table(tub / "log.csv")
for number in range(count):
    own = rows[len(rows) * number // count : len(rows) * (number + 1) // count]
    (images := Path(sys.argv[2], f"car-{number + 1}", "images")).mkdir(parents=True)
    with (images.parent / "log.csv").open("w", encoding="utf-8", newline="") as log:
        csv.writer(log).writerows([rows[0].keys(), *(row.values() for row in own)])
    for row in own:
        shutil.copy(tub / "images" / row["image"], images)
