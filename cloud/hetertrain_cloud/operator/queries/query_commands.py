"""``stats`` and ``version evaluate``, which ask a query, and the commands for asked ones."""

import argparse
import sys
from dataclasses import replace
from pathlib import Path
from time import sleep
from typing import TYPE_CHECKING, Any, TextIO

from hetertrain._cli import KeyValues
from hetertrain_cloud.client import routes
from hetertrain_cloud.client.parsing import as_sent
from hetertrain_cloud.client.request import Request
from hetertrain_cloud.operator import rows
from hetertrain_cloud.operator.answers import required
from hetertrain_cloud.operator.calls import (
    argument,
    command,
    deletion,
    listing,
    print_json,
    print_table,
)
from hetertrain_cloud.operator.queries import query_plot
from hetertrain_cloud.operator.transport import Client
from hetertrain_cloud.text import evaluation_text
from hetertrain_cloud.text import query_text as words
from hetertrain_cloud.text.query_text import UNFINISHED
from hetertrain_core.base.errors import ControlError, SettingsError, StoreError
from hetertrain_core.base.text import printable
from hetertrain_core.storage.outputs import check_file

if TYPE_CHECKING:
    from hetertrain_cloud.decisions.private_estimates import Bin
    from hetertrain_cloud.schemas.queries import EvaluationAsked, QuestionPreview, QuestionShown

POLL_SECONDS = 1.0
BAR_CHARACTERS = 32
_OPTIONS = "name bins rows_cap epsilon delta key_holder labels sample enough vehicles_min hours"
_EVALUATION_OPTIONS = "name metric bounds epsilon seconds labels sample enough hours"


def _ask(client: Client, a: argparse.Namespace) -> None:
    if a.plot is not None and (a.dry_run or a.no_wait):
        raise SettingsError("--plot needs the result: leave out --dry-run and --no-wait")
    _check_plot(a.plot)
    body = {name: getattr(a, name) for name in _OPTIONS.split() if getattr(a, name) is not None}
    body |= {"file": a.file, "columns": a.columns}
    preview = client.send(routes.preview_query(body=body))
    _preview_and_ask(client, a, preview, routes.create_query(), body)


def _evaluate(client: Client, a: argparse.Namespace) -> None:
    version = client.send(routes.show_job(a.job)).version if a.version is None else a.version
    if version is None:
        raise ControlError("version_unknown", f"{a.job} has no version yet")
    body = {n: getattr(a, n) for n in _EVALUATION_OPTIONS.split() if getattr(a, n) is not None}
    a.plot, preview = None, client.send(routes.preview_evaluation(a.job, version, body=body))
    _preview_and_ask(client, a, preview, routes.create_evaluation(a.job, version), body)


def _preview_and_ask(
    client: Client,
    a: argparse.Namespace,
    preview: QuestionPreview,
    request: Request[QuestionShown],
    body: dict[str, Any],
) -> None:
    if a.dry_run and a.json:
        print_json(as_sent(preview))
        return
    _show_preview(preview, sys.stdout if a.dry_run else sys.stderr)
    if a.dry_run:
        return
    asked = preview.evaluation
    if asked and a.allow_swamped:
        body["allow_swamped"] = True
    elif asked and preview.is_swamped is not False and not asked.is_reserved:
        text = "noise would dominate the whole result, so no query was sent"
        raise ControlError("result_swamped", f"{text}: to ask anyway, add --allow-swamped")
    if sys.stdin.isatty() and not a.yes:
        sys.stderr.write("Send the query? Spent ε is never refunded. [y/N] ")
        sys.stderr.flush()
        if sys.stdin.readline().strip().lower() not in ("y", "yes"):
            raise ControlError("not_confirmed", "no query was sent")
    question = client.send(replace(request, body=body))
    _report(a, question if a.no_wait else _wait(client, question))


def _show(client: Client, a: argparse.Namespace) -> None:
    _check_plot(a.plot)
    question = client.send(routes.show_query(a.name))
    _report(a, _wait(client, question) if a.wait else question)


def _close(client: Client, a: argparse.Namespace) -> None:
    _check_plot(a.plot)
    _report(a, _wait(client, client.send(routes.close_query(a.name))))


def _cancel(client: Client, a: argparse.Namespace) -> None:
    question = client.send(routes.cancel_query(a.name))
    if a.json:
        print_json(as_sent(question))
    else:
        _say(sys.stdout, _status(question))


def _check_plot(path: Path | None) -> None:
    if path is None:
        return
    if path.suffix.lower() != ".svg" or not path.parent.is_dir():
        raise SettingsError(f"--plot takes a file NAME.svg in a folder that exists, not {path}")
    check_file(path, query_plot.is_plot)


def _wait(client: Client, question: QuestionShown) -> QuestionShown:
    """Show progress until a question has ended, which it does by its ``closes_at``."""
    name, said = question.name, ""
    if question.state in UNFINISHED:
        _say(sys.stderr, f"You may leave with Ctrl-C. Resume: hetertrain query show {name} --wait")
    while question.state in UNFINISHED:
        if (status := _status(question)) != said:
            _say(sys.stderr, said := status)
        sleep(POLL_SECONDS)
        question = client.patient().send(routes.show_query(name))
    return question


def _status(question: QuestionShown, *, with_problem: bool = True) -> str:
    state: str = question.state
    if state == "open":
        state += f" until {question.closes_at:%Y-%m-%d %H:%M} UTC"
    text = f"{question.name} is {state}: {words.progress(question)}"
    return f"{text}; {question.problem}" if question.problem and with_problem else text


def _report(a: argparse.Namespace, question: QuestionShown) -> None:
    """Print how a question stands, and write its plot.

    Raises:
        ControlError: it has ended without a result, or the plot lacks one.
    """
    name, state = question.name, question.state
    has_failed = state in ("failed", "cancelled")
    if a.json:
        print_json(as_sent(question))
    else:
        _say(sys.stdout, _status(question, with_problem=not has_failed))
        _say(sys.stdout, _topic(question), words.cost(question))
        _say(sys.stdout, *(f"{n:,} refused: {why}" for why, n in question.refusals.items()))
        if state == "done":
            _show_result(question)
    if has_failed:
        why = question.problem or "it was cancelled"
        raise ControlError(f"question_{state}", f"{name} has no result: {printable(why)}")
    if a.plot is not None:
        if question.evaluation:
            raise SettingsError(f"--plot draws histograms, and {name} is an evaluation")
        if state != "done":
            raise ControlError("question_open", f"{name} has no result to plot yet: add --wait")
        try:
            a.plot.write_text(query_plot.draw(question), encoding="utf-8")
        except OSError as error:
            raise StoreError(f"cannot write {a.plot}: {error}") from error


def _topic(question: QuestionPreview) -> str:
    what = evaluation_text.subject(question.evaluation) if question.evaluation else question.file
    return f"{what} in {words.audience(question)}"


def _show_metric(asked: EvaluationAsked) -> None:
    figures = required(asked.result)
    mean = f"{figures.name} {evaluation_text.value(figures)}"
    _say(sys.stdout, "", f"{mean} ({evaluation_text.basis(figures)})")
    _say(sys.stdout, *(f"warning: {text}" for text in evaluation_text.warnings(figures)))
    _say(sys.stdout, "", evaluation_text.terms(asked), evaluation_text.CAVEATS)


def _show_preview(preview: QuestionPreview, stream: TextIO) -> None:
    _say(stream, _topic(preview), words.cost(preview))
    if asked := preview.evaluation:
        error = evaluation_text.expected(asked.expected)
        _say(stream, evaluation_text.terms(asked))
        _say(stream, f"Expected error with {preview.enough:,} answers: {error}")
        _say(stream, evaluation_text.ASSUMPTION)
        return
    _say(stream, f"Expected errors with {preview.enough:,} answers:")
    for column in preview.expected:
        errors = ", ".join(f"{name} {text}" for name, text in words.expected(column).items())
        _say(stream, f"  {column.name}: {errors}")
    _say(stream, words.ASSUMPTION)
    if any(column.swamped for column in preview.expected):
        what = "all but the counts" if preview.is_swamped else "some statistics"
        _say(stream, f"warning: noise will dominate {what}: {words.against_noise(preview)}")
    if caveat := words.few_vehicles(preview):
        _say(stream, caveat)


def _show_result(question: QuestionShown) -> None:
    if question.evaluation:
        _show_metric(question.evaluation)
        return
    for column in required(question.result):
        bounds = words.span(column.low, column.high)
        _say(sys.stdout, "", f"{column.name}, clamped to {bounds}")
        table = []
        for name, title in words.FIGURES.items():
            value, interval = words.figure(column, name)
            note = words.SWAMPED if words.figures(column)[name].is_swamped else ""
            table.append(
                {"figure": title, "value": value, "95 % interval": interval, "note?": note}
            )
        print_table(table)
        if column.mean.value is not None:
            _say(sys.stdout, *_histogram(column.histogram))
        if note := words.shares_note(column):
            _say(sys.stdout, note)
        _say(sys.stdout, *words.warnings(question, column))
    _say(sys.stdout, "", words.caveats(question))


def _histogram(bins: tuple[Bin, ...]) -> list[str]:
    """Return a line for each bin: solid to the start of its interval, and shaded to the end."""
    scale = BAR_CHARACTERS / max(each.share.high for each in bins)
    spans = [words.span(each.start, each.end) for each in bins]
    lines = []
    for span, each in zip(spans, bins, strict=True):
        low, high = round(scale * each.share.low), round(scale * each.share.high)
        bar, (value, interval) = "█" * low + "░" * (high - low), words.share(each.share)
        label = span.rjust(max(map(len, spans)))
        lines.append(f"{label} {bar:<{BAR_CHARACTERS}} {value:>7} ({interval})")
    return lines


def _say(stream: TextIO, *lines: str) -> None:
    stream.writelines(f"{printable(line)}\n" for line in lines)


def _column(text: str) -> dict[str, Any]:
    try:
        return words.read_column(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from error


def _bounds(text: str) -> list[float]:
    try:
        return evaluation_text.read_bounds(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from error


BOUNDS = argument(
    "--bounds",
    type=_bounds,
    metavar="LOW:HIGH",
    help="a private evaluation clamps each vehicle's metric to these; as --bounds=-1:1 if negative",
)
AUDIENCE = (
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
)
ASKING = (
    argument("--name", help="the query's name (a random one)"),
    argument("--dry-run", action="store_true", help="show the expected errors; send no query"),
    argument("--yes", action="store_true", help="do not ask for confirmation in a terminal"),
    argument("--no-wait", action="store_true", help="return once the query is sent"),
)
NAME = argument("name", help="the query's name")
PLOT = argument("--plot", type=Path, metavar="FILE.svg", help="also plot the result to this file")
QUESTION_COMMANDS = (
    command(
        "stats",
        "query private statistics of the vehicles' tables, logs or recordings",
        _ask,
        argument("file", help="a file in each data folder, a quoted pattern, or recordings:JOB"),
        argument(
            "--column",
            dest="columns",
            type=_column,
            action="append",
            required=True,
            metavar="NAME=LOW:HIGH",
            help="a column, and the bounds that its values are clamped to; may be repeated",
        ),
        argument(
            "--epsilon",
            type=float,
            required=True,
            help="the ε that each vehicle spends, over all columns",
        ),
        argument("--delta", type=float, help="the δ at which ε holds (1e-6)"),
        argument("--bins", type=int, metavar="N", help="number of bins in each histogram (10)"),
        argument(
            "--rows-cap",
            type=int,
            metavar="N",
            help="cap on the rows counted for one vehicle (1000)",
        ),
        argument(
            "--key-holder",
            metavar="NAME",
            help="the key holder's name; unset: the cloud's own, so the cloud must be trusted",
        ),
        *AUDIENCE,
        argument(
            "--vehicles-min",
            type=int,
            metavar="N",
            help="minimum number of answers for a result (20)",
        ),
        argument("--hours", type=float, help="maximum time that it stays open (24)"),
        *ASKING,
        PLOT,
    ),
    command(
        "version evaluate",
        "have the vehicles evaluate a private job's version",
        _evaluate,
        argument("job", help="the job's name"),
        argument("version", type=int, nargs="?", help="the version (the newest)"),
        argument("--metric", help="which of the task's metrics (the headline)"),
        BOUNDS,
        argument(
            "--epsilon",
            type=float,
            help="the ε that each vehicle spends, beyond the job's ε (the job's reserve)",
        ),
        argument("--seconds", type=float, help="the fixed time of each answer (the job's, or 60)"),
        *AUDIENCE,
        argument("--hours", type=float, help="maximum time that it stays open (72)"),
        argument(
            "--allow-swamped", action="store_true", help="ask even if noise dominates the result"
        ),
        *ASKING,
    ),
    listing(
        "query list",
        "list the queries of stats and version evaluate, newest first",
        routes.list_queries,
        rows.query_row,
    ),
    command(
        "query show",
        "show a query's progress or result",
        _show,
        NAME,
        argument("--wait", action="store_true", help="wait until it has ended"),
        PLOT,
    ),
    command(
        "query close",
        "close a query, and compute its result from the answers so far",
        _close,
        NAME,
        PLOT,
    ),
    command("query cancel", "cancel a query without a result", _cancel, NAME),
    deletion("query delete", "delete a query that has ended", routes.delete_query, NAME),
)
