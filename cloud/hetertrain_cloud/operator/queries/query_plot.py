"""A result's histograms with error bars, as SVG. An operator's machine has no plotting library."""

import math
import textwrap
from pathlib import Path
from typing import TYPE_CHECKING
from xml.etree.ElementTree import Element, SubElement, tostring

from hetertrain_cloud.operator.answers import required
from hetertrain_cloud.text import query_text as words

if TYPE_CHECKING:
    from hetertrain_cloud.decisions.private_estimates import Bin
    from hetertrain_cloud.schemas.queries import QuestionShown

START = '<svg xmlns="http://www.w3.org/2000/svg" class="hetertrain-statistics"'
WIDTH, LEFT, RIGHT, CHART_HEIGHT, LINE = 760, 64, 40, 200, 18
LINE_CHARACTERS, LABELS_MAX = 100, 10
INK, MUTED, GRID, BAR, FAINT_BAR, WARNING = (
    *("#1b2430", "#566170", "#dde2e8"),
    *("#7ea9dd", "#d5dae1", "#9a4a00"),
)


def is_plot(path: Path) -> bool:
    """Tell whether ``draw`` wrote a file."""
    with path.open("rb") as file:
        return file.read(len(START)) == START.encode()


def draw(question: QuestionShown) -> str:
    """Return the plot of a question that is done."""
    body = Element("g", {"font-family": "sans-serif", "font-size": "13", "fill": INK})
    y = _lines(body, 30, f"{question.file}: {words.progress(question)}", font_weight="bold")
    y = _lines(body, y, words.cost(question), fill=MUTED)
    for column in required(question.result):
        title = f"{column.name}, clamped to {words.span(column.low, column.high)}"
        y = _lines(body, y + LINE, title, font_weight="bold")
        for pair in (("mean", "std"), ("vehicles", "rows")):
            said = ("{} {} ({})".format(words.FIGURES[n], *words.figure(column, n)) for n in pair)
            y = _lines(body, y, "; ".join(said))
        for warning in words.warnings(question, column):
            y = _lines(body, y, warning, fill=WARNING)
        if column.mean.value is not None:
            y = _histogram(body, y + LINE // 2, column.histogram)
    y = _lines(body, y + LINE // 2, words.caveats(question), fill=MUTED)
    size = f'width="{WIDTH}" height="{y}" viewBox="0 0 {WIDTH} {y}"'
    paper = '<rect width="100%" height="100%" fill="white"/>'
    return f"{START} {size}>{paper}{tostring(body, encoding='unicode')}</svg>\n"


def _histogram(parent: Element, top: int, bins: tuple[Bin, ...]) -> int:
    """Draw bars and their intervals; return the next free line."""
    highest = max(each.share.high for each in bins)
    step = next(each for each in (0.01, 0.02, 0.05, 0.1, 0.2) if highest <= 5 * each)
    num_steps, bottom = max(1, math.ceil(highest / step)), top + CHART_HEIGHT
    width = (WIDTH - LEFT - RIGHT) / len(bins)

    def y_of(share: float) -> float:
        return bottom - CHART_HEIGHT * share / (num_steps * step)

    for n in range(num_steps + 1):
        y = y_of(n * step)
        _add(parent, "line", x1=LEFT, x2=WIDTH - RIGHT, y1=y, y2=y, stroke=GRID)
        _add(parent, "text", f"{100 * n * step:.0f} %", x=LEFT - 8, y=y + 4, text_anchor="end")
    for n, each in enumerate(bins):
        share, x, cap = each.share, LEFT + (n + 0.5) * width, min(5.0, width / 4)
        y, low, high = y_of(required(share.value)), y_of(share.low), y_of(share.high)
        fill = FAINT_BAR if share.is_swamped else BAR
        _add(
            parent, "rect", x=x - width / 2 + 1, y=y, width=width - 2, height=bottom - y, fill=fill
        )
        whisker = f"M{x - cap} {low}h{2 * cap}M{x} {low}V{high}M{x - cap} {high}h{2 * cap}"
        _add(parent, "path", d=whisker, stroke=INK, fill="none")
    edges = [*(each.start for each in bins), bins[-1].end]
    for n in range(0, len(edges), math.ceil(len(bins) / LABELS_MAX)):
        text = words.edge(edges[n], edges[1] - edges[0])
        _add(parent, "text", text, x=LEFT + n * width, y=bottom + LINE, text_anchor="middle")
    return bottom + 2 * LINE


def _lines(parent: Element, y: int, text: str, **style: str) -> int:
    """Write a paragraph; return the next free line."""
    for line in textwrap.wrap(text, LINE_CHARACTERS):
        _add(parent, "text", line, x=16, y=y, **style)
        y += LINE
    return y


def _add(parent: Element, name: str, text: str = "", **attributes: object) -> None:
    given = {key.replace("_", "-"): str(value) for key, value in attributes.items()}
    SubElement(parent, name, given).text = text
