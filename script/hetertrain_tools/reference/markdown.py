"""Markdown that renders alike on a git host and in the site."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence


def code(value: object) -> str:
    """Write inline code."""
    return f"`{value}`"


def codes(values: Iterable[object]) -> str:
    """Write a list of inline code."""
    return ", ".join(map(code, values))


def link(heading: str) -> str:
    """Write a link to a heading of the same page, which is the name of a command or of code."""
    return f"[{code(heading)}](#{heading.lower().replace('.', '').replace(' ', '-')})"


def prose(text: str) -> str:
    """Put a text from the source on one line, and escape what Markdown would interpret."""
    pieces = re.split(r"`+([^`]+)`+", " ".join(text.split()))
    return "".join(
        code(piece) if index % 2 else re.sub(r"([\\*<$\[])", r"\\\1", piece)
        for index, piece in enumerate(pieces)
    )


def sentence(text: str) -> str:
    """Make a sentence of a help text; a first word that is a name or a value keeps its case."""
    text = prose(text)
    if re.match(r"[a-z'-]+(,? |$)", text):
        text = text[0].upper() + text[1:]
    return text if text.endswith((".", "?")) or not text else f"{text}."


def table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Write a table."""
    lines = (" | ".join(cell.replace("|", r"\|") for cell in row) for row in rows)
    return "\n".join(
        [f"| {' | '.join(head)} |", "|---" * len(head) + "|", *map("| {} |".format, lines)]
    )
