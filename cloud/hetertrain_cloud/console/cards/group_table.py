"""Tables with a column for each metric, such as that of a model's results by label."""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial

from hetertrain_cloud.console.widgets.list_screen import ListColumn, ListTable
from hetertrain_cloud.schemas.evaluations import HeadlineShown
from hetertrain_cloud.schemas.versions import Group, ResultShown
from hetertrain_cloud.text import figure_text

WORSE = {"text": "worse", "tone": "bad"}


def show_groups(
    groups: Sequence[Group],
    earlier: Sequence[Group] = (),
    worse: Collection[str] = (),
    *,
    headline: HeadlineShown | None = None,
) -> ListTable[Group]:
    """Show a model's results with a row for each label and a column for each metric.

    Args:
        groups: the results by label.
        earlier: another model's results, whose values are shown beside these.
        worse: the labels whose rows are marked as worse.
        headline: the metric of the first column.
    """
    before = {group.label: group.metrics for group in earlier}
    columns: list[ListColumn[Group]] = [ListColumn("Label", lambda group: group.label)]
    if worse:
        columns.append(ListColumn("Change", lambda r: WORSE if r.label in worse else None, "pill"))
    columns += metric_columns(groups, headline, lambda group: before.get(group.label, {}))
    columns.append(ListColumn("Based on", figure_text.group_basis))
    if any(map(figure_text.group_problems, groups)):
        columns.append(ListColumn("Problems", figure_text.group_problems))
    table = ListTable("By label", columns, key=lambda each: each.label)
    table.show(groups)
    return table


def metric_columns[Row: Group | ResultShown](
    rows: Iterable[Row],
    headline: HeadlineShown | None = None,
    earlier: Callable[[Row], Mapping[str, float]] = lambda _: {},
) -> list[ListColumn[Row]]:
    """Return a column for each of the rows' ``metrics``, with a row's ``earlier`` value if any."""
    names = figure_text.ordered((n for row in rows for n in figure_text.measured(row)), headline)
    return [ListColumn(name, partial(_cell, name, earlier), "figure") for name in names]


def _cell[Row: Group | ResultShown](
    name: str, earlier: Callable[[Row], Mapping[str, float]], row: Row
) -> dict[str, str] | None:
    before = earlier(row).get(name)
    if name not in row.metrics and before is None:
        return None
    note = "" if before is None else f"was {figure_text.number(before)}"
    return {"text": figure_text.number(row.metrics.get(name)), "note": note}
