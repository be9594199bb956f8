"""The card with a shadow's error beside that of the active release."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from hetertrain_cloud.console import words
from hetertrain_cloud.console.elements import Tone, card, empty, stats, tag
from hetertrain_cloud.console.list_screen import Column, Table
from hetertrain_cloud.text import release_text
from hetertrain_cloud.text.figure_text import number

TONES: dict[str, Tone] = {"better": "good", "worse": "bad", "failing": "bad"}
GROUPS = (
    Column("Label", "label"),
    Column(
        "Verdict",
        lambda r: {"text": r["verdict"], "tone": TONES.get(r["verdict"], "quiet")},
        "pill",
    ),
    Column("Change", release_text.change),
    Column("Shadow", lambda row: {"text": number(row["value"])}, "figure"),
    Column("Active", lambda row: {"text": number(row["active"])}, "figure"),
    Column("Vehicles", "vehicles", "number"),
    Column("Failing", "failing", "number"),
)


def show_shadow(release: Mapping[str, Any]) -> None:
    """Show a release's ``shadow`` and whether it ``is_promoted``; nothing if it was no shadow."""
    if (shadow := release["shadow"]) is None:
        return
    with card("As a shadow" + ", until its promotion" * release["is_promoted"]):
        if shadow["verdict"] == "waiting":
            empty("No comparison", words.sentence(release_text.NO_PAIRS))
            return
        if shadow["change"] is not None:
            metric, num = shadow["metric"] or "error", words.many(shadow["vehicles"], "vehicle")
            basis = f"95 % interval; {num}, {release_text.duration(shadow['seconds'])} in all"
            stats(
                [
                    (f"Change of {metric}", release_text.change(shadow), basis),
                    (f"Its {metric}", number(shadow["value"]), "median vehicle"),
                    (f"Active {metric}", number(shadow["active"]), "on the same windows"),
                ]
            )
        if meaning := release_text.meaning(shadow):
            tag("p", words.sentence(meaning), "muted")
    if groups := shadow["groups"]:
        with card("As a shadow, by label", "card-flush"):
            table = Table("As a shadow, by label", GROUPS, key="label")
            table.show([{"label": label, **each} for label, each in groups.items()])
