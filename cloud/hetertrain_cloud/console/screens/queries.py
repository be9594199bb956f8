"""Fleet statistics: the queries, the dialogs that ask one, and a result with error bars."""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from hetertrain_cloud.client import routes
from hetertrain_cloud.client.parsing import time_as_sent
from hetertrain_cloud.client.request import Request, Route
from hetertrain_cloud.console import words
from hetertrain_cloud.console.view import Screen, View, crumbs, to
from hetertrain_cloud.console.widgets import forms
from hetertrain_cloud.console.widgets.elements import (
    Copy,
    Region,
    Tone,
    button,
    callout,
    card,
    facts,
    link,
    shares,
    state_pill,
    stats,
    tag,
)
from hetertrain_cloud.console.widgets.forms import Dialog, FormField
from hetertrain_cloud.console.widgets.list_screen import Action, Columns, List, ListColumn, buttons
from hetertrain_cloud.decisions.private_estimates import Bin, ColumnFigures, MetricFigures
from hetertrain_cloud.schemas.queries import (
    EvaluationAsked,
    QuestionListed,
    QuestionPreview,
    QuestionShown,
)
from hetertrain_cloud.text import evaluation_text, query_text
from hetertrain_cloud.text.query_text import UNFINISHED
from hetertrain_core.base.url_paths import url_path

NUMBERS = {"epsilon": float, "hours": float, "bins": int, "rows_cap": int, "enough": int}
NUMBERS |= {"vehicles_min": int, "seconds": float}
ABOUT = {
    "terms_invalid": "epsilon",
    "key_holder_unknown": "key_holder",
    "question_exists": "name",
    "no_reserve": "epsilon",
    "metric_unknown": "metric",
    "bounds_unknown": "bounds",
}
"""Refusals that are about one field."""


def _name(question: QuestionListed) -> dict[str, str]:
    names = ", ".join(column.name for column in question.columns)
    where = to(url_path("questions", question.name))
    asked = question.evaluation
    note = evaluation_text.subject(asked) if asked else f"{question.file}: {names}"
    return {"text": question.name, "href": where, "note": note}


COLUMNS: Columns[QuestionListed] = (
    ListColumn("Query", _name, "link"),
    ListColumn("State", query_text.state, "pill"),
    ListColumn("Replies", query_text.progress),
    ListColumn("ε", query_text.epsilon),
    ListColumn("Key holder", lambda each: each.key_holder, phone=False),
    ListColumn("Created", lambda each: each.created_at, "ago"),
)


def actions(view: View, changed: Callable[[], Awaitable[object]]) -> list[Action[QuestionListed]]:
    """Return what the viewer can do to a question."""

    def order(word: str, route: Route[object], text: str, question: QuestionListed) -> None:
        async def do() -> None:
            if await view.succeeds(route(question.name), "Request accepted."):
                if route is routes.delete_query:
                    view.go("/questions")
                else:
                    await changed()

        view.confirm(f"{word} {question.name}?", text, f"{word} the query", do)

    close = partial(
        order,
        "Close",
        routes.close_query,
        "The result is computed from the answers so far, once.",
    )
    cancel = partial(
        order, "Cancel", routes.cancel_query, "There is no result, and spent ε is not refunded."
    )
    delete = partial(
        order,
        "Delete",
        routes.delete_query,
        "Its result is lost. Repeating the query costs ε again.",
    )
    offered: list[Action[QuestionListed]] = [
        Action("Close", close, lambda question: question.state == "open"),
        Action("Cancel", cancel, lambda question: question.state in UNFINISHED, rare=True),
        Action("Delete", delete, lambda question: question.state not in UNFINISHED, rare=True),
    ]
    return offered if view.may("jobs:write") else []


def new_query(view: View) -> None:
    """Ask what to ask; the expected errors come before anything is spent."""
    number: dict[str, Any] = {"kind": "number", "step": "any"}
    with Dialog(view, "New query", is_wide=True) as dialog, tag("div", "", "form"):
        fields = {
            "file": FormField(
                "File",
                example="trips.csv",
                hint="A table, a log or recordings:JOB. Owners must allow it.",
                required=True,
            ),
            "epsilon": FormField("ε", "1", hint="Each vehicle spends it permanently.", **number),
            "columns": FormField(
                "Columns, one per line",
                kind="textarea",
                example="metres=0:2000",
                hint="NAME=LOW:HIGH. Values are clamped to these bounds.",
            ),
            "labels": FormField(
                "Labels, one per line", kind="textarea", hint="KEY=VALUE. Empty: all vehicles."
            ),
            "bins": FormField("Bins", "10", **number),
            "rows_cap": FormField("Maximum rows per vehicle", "1000", **number),
            "hours": FormField("Time limit in hours", "24", **number),
            "enough": FormField(
                "Close after this many answers", hint="Empty: wait for all.", **number
            ),
            "vehicles_min": FormField("Minimum answers for a result", "20", **number),
            "key_holder": FormField("Key holder", hint="Empty: the cloud's own, which is trusted."),
            "name": FormField("Name", hint="Empty: a random one."),
        }

    _review(view, dialog, fields, routes.preview_query(), routes.create_query())


def new_evaluation(view: View, job: str, version: int) -> None:
    """Ask how to evaluate a private job's version."""
    number: dict[str, Any] = {"kind": "number", "step": "any"}
    title = f"Evaluate version {version:,} in the vehicles"
    with Dialog(view, title, is_wide=True) as dialog, tag("div", "", "form"):
        fields = {
            "metric": FormField("Metric", hint="Empty: the job's headline metric."),
            "bounds": FormField("Bounds", example="0:5", hint="LOW:HIGH. Empty: the job's."),
            "epsilon": FormField(
                "ε", hint="It adds to the job's. Empty: the job's reserve.", **number
            ),
            "seconds": FormField("Seconds for each answer", hint="Empty: the job's.", **number),
            "hours": FormField("Time limit in hours", "72", **number),
            "enough": FormField(
                "Close after this many answers", hint="Empty: wait for all.", **number
            ),
            "labels": FormField(
                "Labels, one per line", kind="textarea", hint="KEY=VALUE. Empty: all vehicles."
            ),
        }
    requests = routes.preview_evaluation(job, version), routes.create_evaluation(job, version)
    _review(view, dialog, fields, *requests)


def _review(
    view: View,
    dialog: Dialog,
    fields: dict[str, FormField],
    estimate: Request[QuestionPreview],
    create: Request[QuestionShown],
) -> None:
    """End a dialog with the button that shows the expected errors, and then asks."""

    async def review() -> None:
        if (body := _read(fields)) is None:
            return
        request = replace(estimate, body=body)
        if (preview := await forms.send(view, fields, request, about=ABOUT)) is None:
            return
        with Dialog(view, "Expected errors", is_wide=True) as confirmation:
            what = (
                evaluation_text.subject(preview.evaluation) if preview.evaluation else preview.file
            )
            tag("p", f"{what} in {query_text.audience(preview)}.")
            tag("p", f"{query_text.cost(preview)}.")
            _expected(preview)

        async def ask() -> None:
            confirmation.close()
            asked = body | ({"allow_swamped": preview.is_swamped} if preview.evaluation else {})
            if made := await forms.send(view, fields, replace(create, body=asked), about=ABOUT):
                view.go(url_path("questions", made.name))

        confirmation.buttons(f"Run{' anyway' if preview.is_swamped else ''}, and spend ε", ask)

    dialog.buttons("Show the expected errors", review)


def _read(fields: dict[str, FormField]) -> dict[str, Any] | None:
    """Return a form as the API takes it; None: a field says what is wrong with it."""
    body: dict[str, Any] = {}
    for name, field in fields.items():
        text = "" if field.value is None else str(field.value).strip()
        try:
            if name == "columns":
                lines = [line for line in text.splitlines() if line.strip()] or [""]
                body[name] = [query_text.read_column(line) for line in lines]
            elif name == "labels":
                body[name] = words.read_labels(text)
            elif text and name == "bounds":
                body[name] = evaluation_text.read_bounds(text)
            elif text:
                body[name] = NUMBERS.get(name, str)(text)
        except ValueError as error:
            kind = "a whole number" if NUMBERS.get(name) is int else "a number"
            field.complain(f"Enter {kind}." if name in NUMBERS else words.sentence(str(error)))
            field.focus()
            return None
    return body


def _expected(question: QuestionPreview) -> None:
    advice = words.sentence(query_text.against_noise(question), is_ours=True)
    if asked := question.evaluation:
        if question.is_swamped:
            callout("Noise will swamp the result.", advice, "warning")
        tag("p", evaluation_text.terms(asked))
        error = evaluation_text.expected(asked.expected)
        facts({f"Error with {question.enough:,} answers": error})
        tag("p", evaluation_text.ASSUMPTION, "note")
        return
    if any(column.swamped for column in question.expected):
        what = "all but the counts" if question.is_swamped else "some statistics"
        callout(f"Noise will swamp {what}.", advice, "warning")
    if caveat := query_text.few_vehicles(question):
        callout(caveat, tone="warning")
    for column in question.expected:
        tag("h3", f"{column.name}, with {question.enough:,} answers")
        facts(query_text.expected(column))
    tag("p", query_text.ASSUMPTION, "note")


async def build(view: View) -> None:
    """Make the list."""
    with view.head():
        if view.may("jobs:write"):
            button("New query", partial(new_query, view), "button-primary", "add")

    async def refresh() -> None:
        await questions.refresh()

    advice = "A query computes private statistics of a table in the vehicles, without a job."
    with card("", "card-flush"):
        read, offered = view.api.reader(routes.list_queries()), actions(view, refresh)
        questions = List(
            view,
            "Queries",
            read,
            COLUMNS,
            offered,
            key=lambda each: each.name,
            nothing=("No query yet", advice),
        )
    await view.live(refresh)


async def build_one(view: View) -> None:
    """Make a question's page."""
    name = view.path["name"]
    await view.api.send(routes.show_query(name))  # An unknown one gets the usual page.

    async def refresh() -> None:
        question = await view.api.send(routes.show_query(name))
        orders.show(question, key=question.state)
        content.show(question)

    crumbs(("Statistics", "/questions"), here=name)
    with view.head(name):
        orders = Region[QuestionShown](
            lambda shown: buttons(actions(view, refresh), shown, name), "row"
        )
    content = Region(_query, "stack")
    await view.live(refresh)


def _query(question: QuestionShown) -> None:
    state = question.state
    if question.problem:
        title = "There is no result." if state == "failed" else "The key holder is not responding."
        callout(title, words.sentence(question.problem), "bad" if state == "failed" else "warning")
    for column in question.result or ():
        _column(question, column)
    asked = question.evaluation
    if asked and asked.result:
        _metric(asked, asked.result)
    elif state == "done":
        tag("p", query_text.caveats(question), "note")
    with card("Query"):
        _replies(question)
        facts(
            {
                "State": lambda: state_pill(query_text.state(question)),
                "File": question.file,
                "Evaluates": asked and partial(_subject_link, asked),
                "Vehicles": query_text.audience(question),
                "Privacy": query_text.cost(question),
                "Created": f"{time_as_sent(question.created_at)} by {question.created_by}",
                "Open until" if state in UNFINISHED else "Closed": time_as_sent(question.closes_at),
            }
        )
        for reason, count in question.refusals.items():
            tag("p", f"{count:,} refused: {reason}", "note")
        if state == "done" and not asked and can_scale(question):
            command = f"hetertrain job create JOB --task task.py --scaling {question.name}"
            Copy("To standardise a task's inputs", command)
    if state in UNFINISHED:
        with card("Expected errors", "stack"):
            _expected(question)


def _subject_link(asked: EvaluationAsked) -> None:
    link(
        evaluation_text.subject(asked),
        to(url_path("jobs", asked.job, "versions", asked.version)),
    )


def _metric(asked: EvaluationAsked, figures: MetricFigures) -> None:
    with card(evaluation_text.subject(asked)), tag("div", "", "stack"):
        for warning in evaluation_text.warnings(figures):
            callout(words.sentence(warning), tone="warning")
        stats([(figures.name, evaluation_text.value(figures), evaluation_text.basis(figures))])
        tag("p", f"{evaluation_text.CAVEATS} {evaluation_text.terms(asked)}", "note")


def can_scale(question: QuestionShown) -> bool:
    """Tell whether ``--scaling`` takes a result: it refuses a swamped mean or deviation."""
    figures = [each for column in question.result or () for each in (column.mean, column.std)]
    return bool(figures) and not any(f.value is None or f.is_swamped for f in figures)


def _replies(question: QuestionShown) -> None:
    silent = question.sampled - question.answered - question.refused
    parts: list[tuple[str, int, Tone]] = [
        ("answered", question.answered, "good"),
        ("refused", question.refused, "warning"),
        ("have not replied", silent, "quiet"),
    ]
    shares(parts, "Replies")


def _column(question: QuestionShown, column: ColumnFigures) -> None:
    bounds = query_text.span(column.low, column.high)
    with card(f"{column.name}, clamped to {bounds}"), tag("div", "", "stack"):
        for warning in query_text.warnings(question, column):
            callout(warning, tone="warning")
        figures = []
        for name, figure in query_text.figures(column).items():
            title = query_text.FIGURES[name]
            value, interval = query_text.figure(column, name)
            note = f"; {query_text.SWAMPED}" if figure.is_swamped else ""
            figures.append((title.capitalize(), value, f"95 %: {interval}{note}"))
        stats(figures)
        if column.mean.value is not None:
            _histogram(column.histogram)
        if note := query_text.shares_note(column):
            tag("p", note, "note")


def _histogram(bins: Sequence[Bin]) -> None:
    """Show a bar for each bin, with its 95 % interval as a whisker and in words."""
    scale = 100 / max(each.share.high for each in bins)
    with tag("ul", "", "histogram", aria_label="Histogram, with 95 % intervals"):
        for each in bins:
            share = each.share
            value, low, high = (scale * part for part in (share.value or 0, share.low, share.high))
            with tag("li"):
                tag("span", query_text.span(each.start, each.end))
                with tag("span", "", "histogram-track", aria_hidden="true"):
                    tone = "quiet" if share.is_swamped else "busy"
                    tag("span", "", f"histogram-bar dot-{tone}").style(f"width: {value:.2f}%")
                    whisker = tag("span", "", "histogram-whisker")
                    whisker.style(f"left: {low:.2f}%; width: {high - low:.2f}%")
                tag("span", "{} ({})".format(*query_text.share(share)))


SCREEN = Screen("/questions", "Statistics", build, "jobs:read", "Fleet", "Statistics")
ONE = Screen("/questions/{name}", "Query", build_one, "jobs:read", "Fleet")
