"""``hetertrain stats``, which asks a question, and the commands for questions that were asked."""

from __future__ import annotations

import argparse
import sys
from pathlib import Path
from time import monotonic, sleep
from typing import Any, TextIO

from hetertrain.cli import KeyValues
from hetertrain.errors import ControlError, SettingsError, StoreError
from hetertrain.storage.outputs import check_file
from hetertrain.text import printable
from hetertrain_cloud import question_text as words
from hetertrain_cloud.operator import question_plot
from hetertrain_cloud.operator.calls import (
    Row,
    argument,
    call,
    command,
    listing,
    print_json,
    print_table,
)
from hetertrain_cloud.question_text import UNFINISHED

POLL_SECONDS = 1.0
OUTAGE_SECONDS = 120.0
"""A wait outlasts a control plane that is away for so long."""
BAR_CHARACTERS = 32
_OPTIONS = "name bins rows_cap epsilon delta key_holder labels sample enough vehicles_min hours"


def _ask(client: Any, a: argparse.Namespace) -> None:
    if a.plot is not None and (a.dry_run or a.no_wait):
        raise SettingsError("--plot needs the result: leave out --dry-run and --no-wait")
    _check_plot(a.plot)
    body = {name: getattr(a, name) for name in _OPTIONS.split() if getattr(a, name) is not None}
    body |= {"file": a.file, "columns": a.columns}
    preview = client.post("/question-previews", body)
    if a.dry_run and a.json:
        print_json(preview)
        return
    _show_preview(preview, sys.stdout if a.dry_run else sys.stderr)
    if a.dry_run:
        return
    if a.allow_swamped:
        body["allow_swamped"] = True
    elif preview.get("is_swamped"):
        text = "noise would swamp the whole result, so nothing was asked"
        raise ControlError("result_swamped", f"{text}: to ask anyway, add --allow-swamped")
    if sys.stdin.isatty() and not a.yes:
        sys.stderr.write("Ask? Spent ε is never refunded. [y/N] ")
        sys.stderr.flush()
        if sys.stdin.readline().strip().lower() not in ("y", "yes"):
            raise ControlError("not_confirmed", "nothing was asked")
    question = client.post("/questions", body)
    _report(a, question if a.no_wait else _wait(client, question))


def _show(client: Any, a: argparse.Namespace) -> None:
    _check_plot(a.plot)
    question = client.get(f"/questions/{a.name}")
    _report(a, _wait(client, question) if a.wait else question)


def _close(client: Any, a: argparse.Namespace) -> None:
    _check_plot(a.plot)
    _report(a, _wait(client, client.post(f"/questions/{a.name}/close")))


def _cancel(client: Any, a: argparse.Namespace) -> None:
    question = client.post(f"/questions/{a.name}/cancel")
    if a.json:
        print_json(question)
    else:
        _say(sys.stdout, _status(question))


def _check_plot(path: Path | None) -> None:
    if path is None:
        return
    if path.suffix.lower() != ".svg" or not path.parent.is_dir():
        raise SettingsError(f"--plot takes a file NAME.svg in a folder that exists, not {path}")
    check_file(path, question_plot.is_plot)


def _wait(client: Any, question: Row) -> Row:
    """Show progress until a question has ended, which it does by its ``closes_at``."""
    name, said, heard_at = question["name"], "", monotonic()
    if question["state"] in UNFINISHED:
        _say(
            sys.stderr, f"You may leave with Ctrl-C. Resume: hetertrain question show {name} --wait"
        )
    while question["state"] in UNFINISHED:
        if (status := _status(question)) != said:
            _say(sys.stderr, said := status)
        sleep(POLL_SECONDS)
        try:
            question, heard_at = client.get(f"/questions/{name}"), monotonic()
        except ControlError as error:
            is_outage = error.problem in ("control_unreachable", "store_unavailable")
            if not is_outage or monotonic() > heard_at + OUTAGE_SECONDS:
                raise
    return question


def _status(question: Row) -> str:
    state = question["state"]
    if state == "open":
        state += f" until {question['closes_at'][:16].replace('T', ' ')} UTC"
    text = f"{question['name']} is {state}: {words.progress(question)}"
    return f"{text}; {question['problem']}" if question["problem"] else text


def _report(a: argparse.Namespace, question: Row) -> None:
    """Print how a question stands, and write its plot.

    Raises:
        ControlError: it has ended without a result, or the plot lacks one.
    """
    name, state = question["name"], question["state"]
    has_failed = state in ("failed", "cancelled")
    if a.json:
        print_json(question)
    else:
        _say(sys.stdout, _status(question | {"problem": ""} if has_failed else question))
        _say(sys.stdout, f"{question['file']} in {words.audience(question)}", words.cost(question))
        _say(sys.stdout, *(f"{n:,} refused: {why}" for why, n in question["refusals"].items()))
        if state == "done":
            _show_result(question)
    if has_failed:
        why = question["problem"] or "it was cancelled"
        raise ControlError(f"question_{state}", f"{name} has no result: {printable(why)}")
    if a.plot is not None:
        if state != "done":
            raise ControlError("question_open", f"{name} has no result to plot yet: add --wait")
        try:
            a.plot.write_text(question_plot.draw(question), encoding="utf-8")
        except OSError as error:
            raise StoreError(f"cannot write {a.plot}: {error}") from error


def _show_preview(preview: Row, stream: TextIO) -> None:
    _say(stream, f"{preview['file']} in {words.audience(preview)}", words.cost(preview))
    _say(stream, f"Expected errors with {preview['enough']:,} answers:")
    for column in preview["expected"]:
        errors = ", ".join(f"{name} {text}" for name, text in words.expected(column).items())
        _say(stream, f"  {column['name']}: {errors}")
    _say(stream, words.ASSUMPTION)
    if any(column["swamped"] for column in preview["expected"]):
        advice = "raise --epsilon, or ask more vehicles about fewer columns"
        _say(stream, f"warning: noise will swamp some figures: {advice}")
    if caveat := words.few_vehicles(preview):
        _say(stream, caveat)


def _show_result(question: Row) -> None:
    for column in question["result"]:
        bounds = words.span(column["low"], column["high"])
        _say(sys.stdout, "", f"{column['name']}, clamped to {bounds}")
        rows = []
        for name, title in words.FIGURES.items():
            value, interval = words.figure(column, name)
            note = words.SWAMPED if column[name]["is_swamped"] else ""
            rows.append({"figure": title, "value": value, "95 % interval": interval, "note": note})
        print_table(rows, [key for key in rows[0] if any(row[key] for row in rows)])
        if column["mean"]["value"] is not None:
            _say(sys.stdout, *_histogram(column["histogram"]))
        _say(sys.stdout, *words.warnings(question, column))
    _say(sys.stdout, "", words.caveats(question))


def _histogram(bins: list[Row]) -> list[str]:
    """Return a line for each bin: solid to the start of its interval, and shaded to the end."""
    scale = BAR_CHARACTERS / max(each["share"]["high"] for each in bins)
    spans = [words.span(each["start"], each["end"]) for each in bins]
    lines = []
    for span, each in zip(spans, bins, strict=True):
        low, high = (round(scale * each["share"][key]) for key in ("low", "high"))
        bar, (value, interval) = "█" * low + "░" * (high - low), words.share(each["share"])
        label = span.rjust(max(map(len, spans)))
        lines.append(f"{label} {bar:<{BAR_CHARACTERS}} {value:>7} ({interval})")
    return lines


def _say(stream: TextIO, *lines: str) -> None:
    stream.writelines(f"{printable(line)}\n" for line in lines)


def _column(text: str) -> Row:
    try:
        return words.read_column(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from error


NAME = argument("name", help="the question's name")
PLOT = argument("--plot", type=Path, metavar="FILE.svg", help="also draw the result there")
QUESTION_COMMANDS = (
    command(
        "stats",
        "ask for private statistics of a table in the vehicles",
        _ask,
        argument("file", help="the table in each vehicle's data folder, or a quoted pattern"),
        argument(
            "--column",
            dest="columns",
            type=_column,
            action="append",
            required=True,
            metavar="NAME=LOW:HIGH",
            help="a column, and the bounds that its values are clamped to; once or more",
        ),
        argument(
            "--epsilon", type=float, required=True, help="what each vehicle spends, for all columns"
        ),
        argument("--delta", type=float, help="at which ε holds (1e-6)"),
        argument("--bins", type=int, metavar="N", help="of each histogram (10)"),
        argument("--rows-cap", type=int, metavar="N", help="rows counted in one vehicle (1000)"),
        argument("--key-holder", metavar="NAME", help="unset: the cloud's own, which is trusted"),
        argument(
            "--label",
            dest="labels",
            action=KeyValues,
            default={},
            metavar="KEY=VALUE",
            help="only vehicles with this label",
        ),
        argument("--sample", type=int, metavar="N", help="ask N vehicles at random (16384)"),
        argument("--enough", type=int, metavar="N", help="close at N answers (all)"),
        argument("--vehicles-min", type=int, metavar="N", help="fewer give no result (20)"),
        argument("--hours", type=float, help="how long it stays open at most (24)"),
        argument("--name", help="the question's name (a random one)"),
        argument("--dry-run", action="store_true", help="show the expected errors; ask nobody"),
        argument(
            "--allow-swamped", action="store_true", help="ask even if noise swamps the whole result"
        ),
        argument("--yes", action="store_true", help="do not ask for confirmation in a terminal"),
        argument("--no-wait", action="store_true", help="return once the question is asked"),
        PLOT,
    ),
    listing(
        "question list",
        "list the questions of stats, newest first",
        "/questions",
        "name state file columns epsilon key_holder answered refused sampled closes_at",
        readable=lambda row: row | {"columns": [column["name"] for column in row["columns"]]},
    ),
    command(
        "question show",
        "show a question's progress or result",
        _show,
        NAME,
        argument("--wait", action="store_true", help="until it has ended"),
        PLOT,
    ),
    command("question close", "get the result from the answers so far", _close, NAME, PLOT),
    command("question cancel", "end a question without a result", _cancel, NAME),
    call("question delete", "delete a question that has ended", "DELETE /questions/{name}", NAME),
)
