"""Finds the columns in which a table names each row's image."""

import re
from dataclasses import replace

import numpy as np

from hetertrain._data.csv_file.column import CodedCells
from hetertrain._data.logs.log import Samples, Signal
from hetertrain._data.logs.name_times import IMAGES, times_in
from hetertrain._data.logs.split import DATED_SECONDS
from hetertrain._data.logs.tabular.table_head import Head

_HEADING = re.compile("image|img|file|frame|cam")


def is_image(cell: str) -> bool:
    """Tell whether a cell is the name or the path of an image."""
    return cell.strip().lower().endswith(IMAGES)


def split_path(cell: str) -> tuple[str, str]:
    """Return the folder and the file's name in a cell, which Windows may have written."""
    folder, _, name = cell.strip().replace("\\", "/").rpartition("/")
    return folder, name


def image_columns(head: Head, *, or_empty: bool = False) -> list[int]:
    """Return the columns that name images, and with ``or_empty`` those that may do so later."""
    return [
        index
        for index, name in enumerate(head.folded)
        if index not in head.unsampled
        if any(map(is_image, (cells := head.cells(index))[:3] + cells[-1:]))
        or (or_empty and not cells and _HEADING.search(name))
    ]


def times_of_images(cells: list[str]) -> tuple[Samples, set[str]]:
    """Return the time in each cell's file name or NaN, and the doubts of ``NamedTimes``."""
    names = [split_path(cell)[1] for cell in cells]
    series = list(times_in(list(filter(is_image, names)), are_images=True))
    times = {name: time for each in series for name, time in each.times.items()}
    doubts = {doubt for each in series for doubt in each.doubts}
    return np.array([times.get(name, np.nan) for name in names]), doubts


def as_signal(name: str, column: CodedCells, times: Samples) -> Signal:
    """Return a column as a signal whose ``choices`` are the images. Other cells are NaN."""
    choices = {code: cell for code, cell in enumerate(column.distinct) if is_image(cell)}
    is_named = np.isin(column.codes, list(choices)) & np.isfinite(times)
    return Signal(name, "", times, np.where(is_named, column.codes, np.nan), choices=choices)


def unshuffled(signals: list[Signal]) -> list[Signal]:
    """Sort dated samples that were shuffled or sorted by name, as tables of labels often are."""
    is_shuffled = any(
        (np.diff(each.times) < 0).sum() > 2 + len(each.times) / 100
        and each.times.min() >= DATED_SECONDS
        for each in signals
    )
    return list(map(_sorted, signals)) if is_shuffled else signals


def _sorted(signal: Signal) -> Signal:
    order = np.argsort(signal.times, kind="stable")
    rows = None if (places := signal.places) is None else places[order]
    return replace(signal, times=signal.times[order], values=signal.values[order], rows=rows)
