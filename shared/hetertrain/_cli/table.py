"""What commands print: tables for people, and JSON for programs.

A table's title and cells are text, never markup or control characters.
``rich`` is imported on first use, so that an agent or a gateway never loads it.
"""

import json
import sys
from collections.abc import Collection, Iterable, Sequence
from typing import TYPE_CHECKING, Any, Literal

from hetertrain_core.base.text import printable

if TYPE_CHECKING:
    from rich.console import Console
    from rich.table import Table

NARROW_COLUMNS, PIPED_COLUMNS = 100, 150
"""Up to the first width, a table has no padding; the second is that of tables in a file."""
Cell = str | tuple[str, str]
"""A text, or a text and its style, such as ``"red"``."""


def build_table(
    heads: Sequence[str],
    rows: Iterable[Iterable[Cell]],
    *,
    title: str = "",
    text_columns: int | None = None,
    unwrapped: Collection[str] = (),
    overflow: Literal["fold", "ellipsis"] = "fold",
    **look: Any,
) -> Table:
    """Return a table in which all control characters except line breaks are escaped.

    The columns after the first ``text_columns`` hold numbers, and are aligned to the right. The
    columns with the heads ``unwrapped`` stay on one line. ``overflow`` says what happens to a word
    that is wider than its column, and ``look`` has further arguments of rich's ``Table``.
    """
    from rich.table import Table
    from rich.text import Text

    def text(cell: Cell) -> Text:
        content, style = (cell, "") if isinstance(cell, str) else cell
        return Text("\n".join(map(printable, content.split("\n"))), style)

    table = Table(title=text((title, "table.title")), title_justify="left", **look)
    for index, head in enumerate(heads):
        justify: Any = "left" if text_columns is None or index < text_columns else "right"
        table.add_column(text(head), justify=justify, overflow=overflow, no_wrap=head in unwrapped)
    for row in rows:
        table.add_row(*map(text, row))
    return table


def stdout_console(piped_columns: int | None = None) -> Console:
    """Return a console for standard output, ``piped_columns`` wide unless that is a terminal."""
    from rich.console import Console

    return Console(width=piped_columns if piped_columns and not sys.stdout.isatty() else None)


def print_table(heads: Sequence[str], rows: Iterable[Sequence[str]], text_columns: int = 2) -> None:
    """Print a table without a frame, whose first columns are text, and whose others are numbers."""
    from rich.box import SIMPLE_HEAD

    console, numbers = stdout_console(PIPED_COLUMNS), heads[text_columns:]
    look: dict[str, Any] = {"box": SIMPLE_HEAD, "show_edge": False, "pad_edge": False}
    look["padding"] = (0, 0, 0, int(console.width > NARROW_COLUMNS))
    cells = (map(printable, row) for row in rows)
    console.print(build_table(heads, cells, text_columns=text_columns, unwrapped=numbers, **look))


def print_json(value: object, *, is_strict: bool = False) -> None:
    """Print indented JSON; if ``is_strict``, with null in place of NaN and infinity."""
    if is_strict:
        value = json.loads(json.dumps(value), parse_constant=lambda _: None)
    sys.stdout.write(json.dumps(value, indent=2) + "\n")
