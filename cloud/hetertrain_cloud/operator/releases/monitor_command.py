"""``release monitor``: a release's production error, by label and over time."""

import argparse
import sys
from typing import TYPE_CHECKING

from hetertrain_cloud.client import routes
from hetertrain_cloud.client.parsing import as_sent
from hetertrain_cloud.decisions.lifecycle import OFFERED
from hetertrain_cloud.operator.calls import Row, argument, command, print_json, print_table
from hetertrain_cloud.operator.transport import Client
from hetertrain_cloud.text import production_text, release_text
from hetertrain_core.base.text import printable

if TYPE_CHECKING:
    from hetertrain_cloud.schemas.production_error import FieldSampleShown, GroupFigures
    from hetertrain_cloud.schemas.releases import ReleaseShown

ROWS_MAX, BAR_CHARACTERS = 20, 30


def _show_production(client: Client, a: argparse.Namespace) -> None:
    release = client.send(routes.show_release(a.name))
    field, history = release.field, client.send(routes.list_production_errors(a.name)).items
    if a.json:
        print_json(as_sent(field) | {"history": [as_sent(each) for each in history]})
        return
    summary = production_text.summary(field) if release.state in OFFERED else ""
    unwatched = f"it is not monitored, because its state is {release_text.phase(release)}"
    lines = [f"{a.name}: {summary or unwatched}."]
    lines += [f"{note[0].upper()}{note[1:]}." for note in release_text.production_notes(release)]
    if field.outliers:
        lines.append(f"Outliers (not counted): {production_text.outliers(field, ROWS_MAX)}.")
    if ungrouped := production_text.ungrouped(field):
        lines.append(ungrouped)
    if note := degradation_note(release):
        lines.append(note)
    if text := production_text.shortfall(field):
        lines.append(f"Warning: {text}.")
    sys.stdout.writelines(f"{printable(line)}\n" for line in lines)
    if groups := field.groups.items():
        print_table(
            [
                {"label": label, **_cells(each), "breaking the rule": each.breaking}
                for label, each in groups
            ]
        )
    if history:
        step = -(-len(history) // ROWS_MAX)
        shown = history[::-step][::-1]
        print_table(_history_rows(shown, has_own_limits="current" in release.watch))
        if step > 1:
            sys.stdout.write(
                f"These are {len(shown)} of {len(history):,} samples; --json has all.\n"
            )


def _history_rows(samples: list[FieldSampleShown], *, has_own_limits: bool) -> list[Row]:
    """Give each sample a bar. With a limit for each vehicle, two medians do not show the state."""
    sizes = [abs(each.value or 0.0) for each in samples]
    bars = ("█" * round(BAR_CHARACTERS * size / (max(sizes) or 1.0)) for size in sizes)
    return [
        {
            "at": f"{each.at:%Y-%m-%d %H:%M:%S}",
            **_cells(each),
            "breaking?": each.breaking if has_own_limits else None,
            "state": production_text.state(each.state),
            "trend?": bar,
        }
        for each, bar in zip(samples, bars, strict=True)
    ]


def _cells(group: GroupFigures) -> Row:
    limit = None if group.limit is None else production_text.value_text(group.limit)
    return {
        "value": production_text.value_text(group.value),
        "limit?": limit,
        "vehicles": group.vehicles,
    }


def degradation_note(release: ReleaseShown) -> str:
    """Point to the remedy if a release has decayed; otherwise return an empty string."""
    if release.field.state != "decayed":
        return ""
    return f"{release.name} has degraded. `hetertrain alerts` shows how to replace it."


FIELD_COMMAND = command(
    "release monitor",
    "show a release's production error, by label and over time",
    _show_production,
    argument("name", help="the release's name, such as driving-3"),
)
