"""The cards that compare a release with the model which it replaces."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import partial
from typing import Any

from hetertrain_cloud.console import words
from hetertrain_cloud.console.elements import Stat, Tone, callout, card, empty, stats, tag
from hetertrain_cloud.console.list_screen import Column, Table
from hetertrain_cloud.text import release_text
from hetertrain_cloud.text.figure_text import number

Row = Mapping[str, Any]
TONES: dict[str, Tone] = {"better": "good", "worse": "bad", "failing": "bad"}


def show_comparisons(release: Row) -> None:
    """Show those of a release's ``canary`` and ``shadow`` that exist, given ``is_promoted``."""
    if release["canary"]:
        _show("As a canary", release["canary"])
    if release["shadow"]:
        _show("As a shadow", release["shadow"], ", until its promotion" * release["is_promoted"])


def _show(title: str, status: Row, ending: str = "") -> None:
    with card(title + ending):
        if status["verdict"] == "waiting":
            empty("No comparison", words.sentence(release_text.NO_PAIRS))
            return
        if status["change"] is not None:
            stats(list(_figures(status)))
        meaning = words.sentence(release_text.meaning(status, status))
        with callout(meaning, tone=_tone(status, status)):
            for note in release_text.notes(status):
                tag("p", f"{note[0].upper()}{note[1:]}.")
    if groups := status["groups"]:
        columns = (
            Column("Label", "label"),
            Column("Verdict", partial(_verdict_cell, status), "pill"),
            Column("Ratio" if status["ratio"] is not None else "Change", release_text.change),
            Column("Clear results", partial(release_text.sides, status)),
            Column("Vehicles", "vehicles", "number"),
            Column("Outliers", "num_outliers", "number"),
            Column("Failing", "failing", "number"),
        )
        with card(f"{title}, by label", "card-flush"):
            table = Table(f"{title}, by label", columns, key="label")
            table.show([{"label": label, **each} for label, each in groups.items()])


def _figures(status: Row) -> Iterator[Stat]:
    metric = status["metric"] or "error"
    other = "the limit" if status["has_limit"] else "the old model"
    if status["ratio"] is None:
        yield f"Change of {metric}", release_text.change(status), "95 % interval"
    else:
        yield (
            f"Ratio of {metric} to {other}",
            f"{status['ratio']:.3f}",
            release_text.interval(status),
        )
    if status["is_pooled"]:
        yield f"Pooled {metric}", number(status["value"]), f"{other}: {number(status['active'])}"
    for word, num in release_text.side_counts(status, status).items():
        yield f"Clearly {word} on", words.many(num, "vehicle"), "on the same inputs"
    driven = f"{release_text.duration(status['seconds'])} in all"
    yield "Compared on", words.many(status["vehicles"], "vehicle"), driven


def _tone(status: Row, found: Row) -> Tone:
    tone = TONES.get(found["verdict"], "quiet")
    is_doubtful = release_text.harms_many(status, found) or found["num_unpaired"]
    return "warning" if is_doubtful and tone != "bad" else tone


def _verdict_cell(status: Row, group: Row) -> dict[str, str]:
    is_mixed = group["verdict"] == "better" and release_text.harms_many(status, group)
    return {"text": group["verdict"] + " overall" * is_mixed, "tone": _tone(status, group)}
