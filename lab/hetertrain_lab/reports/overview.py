"""The short form of a report, for a terminal or a notebook: results and warnings, but no method."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from html import escape

from rich.console import Group, RenderableType
from rich.text import Text

from hetertrain_core.base.text import printable
from hetertrain_lab.page import Rows, image, section, terminal_table


@dataclass(frozen=True, slots=True)
class ReportPart:
    """A table of a report, and the sentences below it."""

    table: Rows | None
    notes: tuple[str, ...] = ()
    method: tuple[str, ...] = ()
    """Sentences that only the full report has."""

    def terminal(self) -> RenderableType:
        """Return the table and its notes for a terminal."""
        tables = [] if self.table is None else [terminal_table(self.table)]
        return Group(*tables, *map(_text, self.notes))


@dataclass(frozen=True, slots=True)
class Overview:
    """Tables, warnings and plots."""

    parts: Sequence[ReportPart]
    warnings: Sequence[str]
    plots: Callable[[], dict[str, bytes]] = dict
    """Draws the PNG images, by their alternative text."""

    def terminal(self) -> RenderableType:
        """Return the tables and the warnings for a terminal."""
        warnings = (_text(f"warning: {text}", "yellow") for text in self.warnings)
        return Group(*(part.terminal() for part in self.parts), *warnings)

    def html(self) -> str:
        """Return everything as HTML that takes its style from the page around it."""
        tables = "".join(section(part.table, part.notes, "h4") for part in self.parts)
        warnings = "".join(f"<p><b>Warning:</b> {escape(text)}</p>" for text in self.warnings)
        plots = "".join(image(png, text) for text, png in self.plots().items())
        # The classes keep Jupyter from reading text between dollar signs as a formula.
        return (
            '<div class="tex2jax_ignore mathjax_ignore" style="max-width: 56em; '
            f'white-space: pre-line">{tables}{warnings}{plots}</div>'
        )


def _text(content: str, style: str = "") -> Text:
    return Text("\n".join(map(printable, content.split("\n"))), style)
