"""Writes the reference pages into a folder."""

import argparse
from pathlib import Path

from hetertrain_tools.reference import pages

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("folder", type=Path)
folder = parser.parse_args().folder
for name, text in pages().items():
    (folder / name).parent.mkdir(exist_ok=True)
    (folder / name).write_text(text, encoding="utf-8")
