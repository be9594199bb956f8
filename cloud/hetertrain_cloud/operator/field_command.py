"""``release field``: a release's error in the field, by label and over time."""

from __future__ import annotations

import argparse
import sys
from typing import Any

from hetertrain.text import printable
from hetertrain.url_paths import url_path
from hetertrain_cloud.operator.calls import Row, argument, command, print_json, print_table
from hetertrain_cloud.operator.summaries import node_row
from hetertrain_cloud.text import field_text, release_text

ROWS_MAX, BAR_CHARACTERS = 20, 30


def _show_field(client: Any, a: argparse.Namespace) -> None:
    field = client.get(url_path("releases", a.name))["field"]
    history = client.get(url_path("releases", a.name, "field"))["items"]
    if a.json:
        print_json(field | {"history": history})
        return
    lines = [f"{a.name}: {field_text.summary(field) or 'it was replaced or taken back'}."]
    if field["outliers"]:
        lines.append(f"Outliers, which do not count: {field_text.outliers(field, ROWS_MAX)}.")
    if ungrouped := field_text.ungrouped(field):
        lines.append(ungrouped)
    if note := decay_note({"name": a.name, "field": field}):
        lines.append(note)
    if text := field_text.shortfall(field):
        lines.append(f"Warning: {text}.")
    sys.stdout.writelines(f"{printable(line)}\n" for line in lines)
    if groups := [_row(each, label=label) for label, each in field["groups"].items()]:
        print_table(groups, ["label", "value", "limit?", "vehicles", "breaking"])
    if history:
        step = -(-len(history) // ROWS_MAX)
        columns = ["at", "value", "limit?", "vehicles", "state", "trend?"]
        shown = history[::-step][::-1]
        print_table(_history_rows(shown), columns)
        if step > 1:
            sys.stdout.write(
                f"These are {len(shown)} of {len(history):,} samples; --json has all.\n"
            )


def _history_rows(samples: list[Row]) -> list[Row]:
    """Give each sample a bar for its size."""
    sizes = [abs(each["value"] or 0.0) for each in samples]
    bars = ("█" * round(BAR_CHARACTERS * size / (max(sizes) or 1.0)) for size in sizes)
    return [
        _row(each, at=each["at"][:19].replace("T", " "), trend=bar)
        for each, bar in zip(samples, bars, strict=True)
    ]


def _row(group: Row, **more: str) -> Row:
    limit = None if group["limit"] is None else field_text.value_text(group["limit"])
    return group | more | {"value": field_text.value_text(group["value"]), "limit": limit}


def release_row(release: Row) -> Row:
    """Write a release's stage, verdicts and field error as ``release show`` does."""
    field = release.get("field")
    text = field and field["vehicles"] and f"{field_text.brief(field)}, {field['state']}"
    if field and field.get("shortfall") and field["state"] != "decayed":
        text = f"{field_text.brief(field)}, underperforms".removeprefix(", ")
    return release | {
        "stage": release_text.stage(release),
        "passed": release_text.num_passed(release),
        "failed": release["worse"],
        "in_field": text or None,
    }


def decay_note(release: Row) -> str:
    """Point to the remedy if a release has decayed; otherwise return an empty string."""
    if (release.get("field") or {}).get("state") != "decayed":
        return ""
    return f"{release['name']} has decayed. `hetertrain alerts` says how to replace it."


def vehicle_row(vehicle: Row) -> Row:
    """Write a vehicle's verdict, its metrics and its recent value as text."""
    recent = vehicle.get("recent")
    return node_row(vehicle) | {
        "recent": recent and field_text.value_text(recent["value"]),
        "verdict": release_text.verdict(vehicle) or None,
        "ratio": release_text.vehicle_ratio(vehicle) or None,
    }


FIELD_COMMAND = command(
    "release field",
    "show a release's recent error in the vehicles, by label and over time",
    _show_field,
    argument("name", help="the release's name, as driving-3"),
)
