"""Draws a ``LogSurvey``: a small chart for each signal, over the files one after the other."""

import math
import textwrap
from itertools import accumulate
from pathlib import Path

import numpy as np
from matplotlib.figure import Figure

from hetertrain._data.logs.survey import LogSurvey
from hetertrain_core.base.text import printable

MARK = "hetertrain data show"
"""In the file's metadata, so that only an earlier plot is ever overwritten."""
LINE, GAP, BORDER = "#2a6fb0", "#f3b9a8", "#b8b8b8"
BORDERS_MAX = 50


def is_plot(path: Path) -> bool:
    """Tell whether ``draw`` has written a file."""
    with path.open("rb") as file:
        return MARK.encode() in file.read(1024)


def draw(survey: LogSurvey, title: str, path: Path) -> None:
    """Write a PNG file, or raise ``OSError``. The survey must have plotted signals."""
    count = len(survey.plotted)
    columns = 1 if count <= 6 else 2 if count <= 16 else 3
    rows = math.ceil(count / columns)
    figure = Figure(figsize=(8 + 2 * columns, 1.1 + 1.25 * rows), layout="constrained")
    unit, scale = ("seconds", 1) if survey.seconds < 300 else ("minutes", 60)
    borders = list(accumulate(file["seconds"] / scale for file in survey.files))[:-1]
    for index, signal in enumerate(sorted(survey.plotted, key=lambda each: each.name)):
        axes = figure.add_subplot(rows, columns, index + 1)
        outline = np.concatenate(signal.outline)
        times, values = np.repeat(outline[:, 0] / scale, 2), outline[:, 1:].ravel()
        axes.plot(times, values, color=LINE, linewidth=0.7, marker=".", markersize=1)
        spans = [(start / scale, length / scale) for start, length in signal.gaps]
        axes.broken_barh(spans, (0, 1), transform=axes.get_xaxis_transform(), color=GAP)
        for border in borders if len(borders) <= BORDERS_MAX else ():
            axes.axvline(border, color=BORDER, linewidth=0.6, zorder=0)
        label = printable(f"{signal.name} [{signal.unit}]" if signal.unit else signal.name)
        axes.set_title(label[-60:], loc="left", fontsize=9, parse_math=False)
        axes.set_xlim(0, survey.seconds / scale or 1)
        axes.ticklabel_format(useOffset=False, style="plain")
        axes.tick_params(labelsize=8, labelbottom=index >= count - columns)
        axes.spines[["top", "right"]].set_visible(False)
    figure.suptitle(textwrap.fill(printable(title), 110), fontsize=11, parse_math=False)
    files = ", file after file (grey lines)" if borders else ""
    figure.supxlabel(f"{unit}{files}; gaps are red, and long pauses are shortened", fontsize=9)
    figure.savefig(path, format="png", dpi=110, metadata={"Software": MARK})
