"""Tables with a column for each metric, such as that of a model's results by label."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from functools import partial
from typing import Any

from hetertrain_cloud.console.list_screen import Column, Table
from hetertrain_cloud.text import figure_text

Group = Mapping[str, Any]
"""The ``nodes``, ``metrics``, ``basis`` and ``problems`` of the nodes that have one label."""
Groups = Mapping[str, Group]
WORSE = {"text": "worse", "tone": "bad"}


def show_groups(
    groups: Groups,
    earlier: Groups | None = None,
    worse: Collection[str] = (),
    *,
    headline: figure_text.Headline = None,
) -> Table:
    """Show a model's results with a row for each label and a column for each metric.

    Args:
        groups: the results by label.
        earlier: another model's results, whose values are shown beside these.
        worse: the labels whose rows are marked as worse.
        headline: the metric of the first column.
    """
    rows = [
        {"label": label, **group, "earlier": (earlier or {}).get(label, {}).get("metrics", {})}
        for label, group in groups.items()
    ]
    columns = [Column("Label", "label")]
    if worse:
        columns.append(Column("Change", lambda r: WORSE if r["label"] in worse else None, "pill"))
    columns += metric_columns(rows, headline)
    columns.append(Column("Based on", figure_text.group_basis))
    if any(map(figure_text.problems, rows)):
        columns.append(Column("Problems", figure_text.problems))
    table = Table("By label", columns, key="label")
    table.show(rows)
    return table


def metric_columns(
    rows: Iterable[Mapping[str, Any]], headline: figure_text.Headline = None
) -> list[Column]:
    """Return a column for each of the rows' ``metrics``, with a row's ``earlier`` value if any."""
    names = figure_text.ordered((n for row in rows for n in figure_text.measured(row)), headline)
    return [Column(name, partial(_cell, name), "figure") for name in names]


def _cell(name: str, row: Mapping[str, Any]) -> dict[str, str] | None:
    before = row.get("earlier", {}).get(name)
    if name not in row["metrics"] and before is None:
        return None
    note = "" if before is None else f"was {figure_text.number(before)}"
    return {"text": figure_text.number(row["metrics"].get(name)), "note": note}
