"""Draws the README's chart from the table of results in ``docs/experiments/rivals.md``.

``script/docs`` runs it. The chart shows the medians of one fleet, so that the figures stand only in
that table. It is plain SVG, which is the same on every machine and follows the reader's theme.
"""

from __future__ import annotations

import re
import sys
from dataclasses import dataclass, replace
from html import escape
from pathlib import Path

FLEET = "mixed"
COLUMNS = ("fleet", "side", "seconds", "MB")
WIDTH, TOP, ROW_HEIGHT, BAR_HEIGHT, BAR_WIDTH_MAX = 900, 66, 30, 20, 160
MODELS_X, TIME_X, TRAFFIC_X = 300, 430, 660
MODELS = {"Heter-Train": "compressed", "FLARE": "quantised"}
"""How a side sends its models, by its first word. All others send them uncompressed."""
SAFER_RATIO = re.compile(r"^\| the same, if FLARE's rounds[^|]*\| ([\d.]+) \|", re.MULTILINE)
STYLE = """
    svg { --text: #1f2328; --card: #fff; --other: #aab4bf; --ours: #3b6fb6; }
    @media (prefers-color-scheme: dark) {
      svg { --text: #f0f6fc; --card: #0d1117; --other: #59636e; --ours: #7fb2ff; }
    }
    text { font: 15px -apple-system, "Segoe UI", "Noto Sans", Arial, sans-serif; }
    text { fill: var(--text); }
    rect { fill: var(--other); }
    .card { fill: var(--card); }
    .ours rect { fill: var(--ours); }
    .ours text, .title { font-weight: 600; }
"""


@dataclass(frozen=True)
class Result:
    """One side's medians, as the table writes them."""

    side: str
    seconds: str
    megabytes: str


def read_results(page: str) -> list[Result]:
    """Return the rows of ``FLEET``, fastest first. A row without a fleet has that of the one above.

    Raises:
        ValueError: the page has no such rows, or a median is not a number.
    """
    results, header, fleet = [], list[str](), ""
    for line in page.splitlines():
        cells = [cell.strip(" *").replace("`", "") for cell in line.split("|")[1:-1]]
        if not cells or set(COLUMNS) <= set(cells):
            header, fleet = cells, ""
        elif header:
            row = dict(zip(header, cells, strict=True))
            if (fleet := row["fleet"] or fleet) == FLEET:
                seconds, megabytes = (row[name].split()[0].strip("*") for name in COLUMNS[2:])
                results.append(Result(row["side"], seconds, megabytes))
    if not results:
        raise ValueError(f"no table with the columns {', '.join(COLUMNS)} has the fleet {FLEET}")
    return sorted(results, key=lambda result: _number(result.seconds))


def without_overhead(results: list[Result], page: str) -> Result:
    """Return FLARE's result at the page's safer ratio to ours, with which the README leads.

    Raises:
        ValueError: the page does not give that ratio.
    """
    if (ratio := SAFER_RATIO.search(page)) is None:
        raise ValueError("no table has the ratio against FLARE without its overhead")
    sides = {_first_word(each.side): each for each in results}
    seconds = float(ratio[1]) * _number(sides["Heter-Train"].seconds)
    return replace(
        sides["FLARE"], side="FLARE, without overhead (estimate)", seconds=f"{seconds:.0f}"
    )


def _first_word(side: str) -> str:
    return side.partition(",")[0]


def _number(text: str) -> float:
    return float(text.replace(",", ""))


def _bar(x: int, value: str, unit: str, column: list[str]) -> str:
    width = round(BAR_WIDTH_MAX * _number(value) / max(map(_number, column)))
    return (
        f'<rect x="{x}" width="{width}" height="{BAR_HEIGHT}" rx="2"/>'
        f'<text x="{x + width + 6}" y="15">{value} {unit}</text>'
    )


def chart(page: str) -> str:
    """Return the SVG for the text of the experiment's page."""
    results = read_results(page)
    results.append(without_overhead(results, page))
    results.sort(key=lambda result: _number(result.seconds))
    times, traffic = [each.seconds for each in results], [each.megabytes for each in results]
    height = TOP + ROW_HEIGHT * len(results) + 4
    title = "Eight unequal nodes reach the target accuracy on Fashion-MNIST (less is better)"
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" role="img">',
        f"<title>{title}</title>",
        f"<style>{STYLE}  </style>",
        f'<rect class="card" width="{WIDTH}" height="{height}" rx="6"/>',
        f'<text class="title" x="12" y="24">{title}</text>',
        f'<text x="{MODELS_X}" y="{TOP - 10}">models</text>',
        f'<text x="{TIME_X}" y="{TOP - 10}">time</text>',
        f'<text x="{TRAFFIC_X}" y="{TOP - 10}">traffic</text>',
    ]
    for index, result in enumerate(results):
        kind = "ours" if result.side.startswith("Heter-Train") else "other"
        models = MODELS.get(_first_word(result.side), "uncompressed")
        lines.append(
            f'<g class="{kind}" transform="translate(0 {TOP + ROW_HEIGHT * index})">'
            f'<text x="12" y="15">{escape(result.side)}</text>'
            f'<text x="{MODELS_X}" y="15">{models}</text>'
            f"{_bar(TIME_X, result.seconds, 's', times)}"
            f"{_bar(TRAFFIC_X, result.megabytes, 'MB', traffic)}</g>"
        )
    return "\n  ".join(lines) + "\n</svg>\n"


if __name__ == "__main__":
    source = Path(sys.argv[1])
    source.with_suffix(".svg").write_text(chart(source.read_text("utf-8")), "utf-8")
