"""How the operator's commands are made: most are one call of the API, with a table for people and
``--json`` for programs.
"""

import argparse
import sys
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime
from typing import Any

from pydantic import BaseModel

from hetertrain._cli import Command
from hetertrain._cli.table import build_table, stdout_console
from hetertrain._cli.table import print_json as print_json
from hetertrain_cloud.client.parsing import as_sent, time_as_sent
from hetertrain_cloud.client.request import Request, Route
from hetertrain_cloud.operator.access.login import URL_VARIABLE, connect
from hetertrain_cloud.operator.access.token_output import OUTPUT, check_output, hand_over
from hetertrain_cloud.operator.answers import reading_answers
from hetertrain_cloud.operator.transport import Client
from hetertrain_cloud.schemas.pages import CountedPage, Page
from hetertrain_cloud.text.description import State
from hetertrain_core.base.errors import ControlError, SettingsError
from hetertrain_core.base.text import first_of, printable

LIST_PAGE, LIST_DEFAULT = 200, 1000
ENTRIES_SHOWN = 20
"""A field of a table shows this many entries of a list; ``--json`` has all."""
PIPED_COLUMNS = 240
"""The width of tables that go to a file."""
Row = Mapping[str, object]
"""A table's cells by heading; see ``print_table``."""
Argument = tuple[tuple[str, ...], dict[str, Any]]
Run = Callable[[Client, argparse.Namespace], int | None]
"""Uses a client of the API; returns the exit code."""


def argument(*names: str, **options: Any) -> Argument:
    """Return an argument of a command, as ``argparse`` takes it."""
    return names, options


def version(text: str) -> int | str:
    """Read the argument that names a version; ``argparse`` shows this function's name."""
    return text if text in ("best", "latest") else int(text)


def command(name: str, text: str, run: Run, *arguments: Argument, is_list: bool = False) -> Command:
    """Return a command that uses a client of the API."""

    def add(parser: argparse.ArgumentParser) -> None:
        for names, options in arguments:
            parser.add_argument(*names, **options)
        parser.add_argument("--url", help=f"the control plane (else {URL_VARIABLE}, else login)")
        parser.add_argument("--json", action="store_true", help="print JSON")
        if is_list:
            text = f"list at most N ({LIST_DEFAULT})"
            parser.add_argument("--limit", type=int, default=LIST_DEFAULT, metavar="N", help=text)

    def main(namespace: argparse.Namespace) -> int:
        if is_list and namespace.limit < 0:
            raise SettingsError(f"--limit must be 0 or more, not {namespace.limit}")
        with connect(namespace) as client:
            return run(client, namespace) or 0

    return Command(name=name, help=text, run=main, add_arguments=add)


def _given(
    route: Route[object], arguments: Sequence[Argument], a: argparse.Namespace
) -> tuple[list[Any], dict[str, Any]]:
    """Return the values of the first arguments, which fill a route's path, and by name those of
    the other arguments that are given.
    """
    names = [o.get("dest") or n[0].lstrip("-").replace("-", "_") for n, o in arguments]
    in_path, others = names[: len(route.parameters)], names[len(route.parameters) :]
    given = {name: value for name in others if (value := getattr(a, name)) is not None}
    return [getattr(a, name) for name in in_path], given


def call[M: BaseModel](
    name: str,
    text: str,
    route: Route[M],
    *arguments: Argument,
    adds: Callable[[Client, M], M] = lambda _client, answer: answer,
    prints: Callable[[argparse.Namespace, M], None] | None = None,
    token: Callable[[M], tuple[str, datetime]] | None = None,
) -> Command:
    """Return the command that calls a route. Its first arguments fill the path, and the others
    are the body.

    ``adds`` checks and completes the answer. Without ``--json``, ``prints`` replaces the table of
    all fields. For a route that creates a token, ``token`` returns its secret and its expiry.
    """

    @reading_answers()
    def run(client: Client, a: argparse.Namespace) -> None:
        if token is not None:
            check_output(a)
        names, body = _given(route, arguments, a)
        if route.method in ("PUT", "PATCH"):
            answer = client.change(route(*names, body=body))
        else:
            answer = client.send(route(*names, body=body or None))
        answer = adds(client, answer)
        if token is not None and not a.json:
            hand_over(a, *token(answer))
        elif prints is None or a.json:
            show(a, as_sent(answer))
        else:
            prints(a, answer)

    return command(name, text, run, *arguments, *([] if token is None else [OUTPUT]))


def deletion(name: str, text: str, route: Route[None], *arguments: Argument) -> Command:
    """Return the command that deletes what its first argument names, and prints nothing. Further
    arguments are the query.
    """

    @reading_answers()
    def run(client: Client, a: argparse.Namespace) -> None:
        names, query = _given(route, arguments, a)
        client.send(route(*names, **query))

    return command(name, text, run, *arguments)


def listing[M: BaseModel](
    name: str,
    text: str,
    route: Route[Page[M]],
    row: Callable[[M], Row],
    *arguments: Argument,
    note: Callable[[M], str] = lambda _item: "",
) -> Command:
    """Return the command that lists a route's items. Arguments outside the path are the query.

    ``row`` gives an item's cells, and ``note`` what to say of the item below the table.
    Equal notes are printed once.
    """

    @reading_answers()
    def run(client: Client, a: argparse.Namespace) -> None:
        names, query = _given(route, arguments, a)
        found, total = read_items(client, route(*names, **query), a.limit + 1)
        items = found[: a.limit]
        if a.json:
            print_json([as_sent(item) for item in items])
        elif items or not found:
            print_table([row(item) for item in items])
            for line in filter(None, dict.fromkeys(map(note, items))):
                sys.stdout.write(f"{printable(line)}\n")
        if len(found) > a.limit:
            count = f" ({total - a.limit:,} more)" if total > a.limit else ""
            sys.stderr.write(f"there are more than {a.limit}{count}: raise --limit to see them\n")

    return command(name, text, run, *arguments, is_list=True)


def read_items[M: BaseModel](
    client: Client, request: Request[Page[M]], num_items: int
) -> tuple[list[M], int]:
    """Return a list's first items, and its length; that is 0 if the route does not count."""
    items: list[M] = []
    cursor = None
    while True:
        limit = min(num_items - len(items), LIST_PAGE)
        page = client.send(request.with_query(cursor=cursor, limit=limit))
        items += page.items
        cursor = page.next_cursor
        if cursor is None or len(items) >= num_items:
            return items, page.total if isinstance(page, CountedPage) else 0


def show(a: argparse.Namespace, row: Row) -> None:
    """Show one thing, one line for each field."""
    if a.json:
        print_json(row)
        return
    cells = (
        ((name.replace("_", " "), "bold"), "\n".join(map(printable, _lines(value))))
        for name, value in row.items()
    )
    stdout_console(PIPED_COLUMNS).print(build_table(("", ""), cells, show_header=False))


def _lines(value: object) -> list[str]:
    """Format a field. A mapping or a list that contains mappings gets one line for each entry."""
    if isinstance(value, list) and any(isinstance(each, dict) for each in value):
        more = len(value) - ENTRIES_SHOWN
        return [*map(_text, value[:ENTRIES_SHOWN]), *[f"and {more:,} more"] * (more > 0)]
    if isinstance(value, dict) and any(isinstance(each, dict) for each in value.values()):
        return [f"{key}: {_text(each)}" for key, each in value.items() if each not in (None, "")]
    return [_text(value)]


def print_table(rows: Sequence[Row]) -> None:
    """Print rows that all have the same headings.

    A heading that ends with ``?`` is left out unless a row has a value. One that ends with ``*``
    has mappings as cells, and stands for a column for each of their keys, such as a metric's name.
    """
    columns: list[tuple[str, list[object]]] = []
    for head in rows[0] if rows else ():
        values: list[Any] = [row[head] for row in rows]
        if head.endswith("*"):
            keys = dict.fromkeys(key for each in values for key in each)
            columns += [(printable(key), [each.get(key) for each in values]) for key in keys]
        elif not head.endswith("?") or any(values):
            columns.append((head.removesuffix("?"), values))
    heads = [head for head, _ in columns]
    cells = ([printable(_text(values[n])) for _, values in columns] for n in range(len(rows)))
    stdout_console(PIPED_COLUMNS).print(build_table(heads, cells) if rows else "none yet")


def _text(value: object) -> str:
    match value:
        case None:
            return "-"
        case bool():
            return "yes" if value else "no"
        case State():
            return _text(value.text)
        case float():
            return f"{value:.4g}"
        case dict():
            given = {key: each for key, each in value.items() if each is not None}
            return ", ".join(f"{key}={_text(each)}" for key, each in given.items()) or "-"
        case list():
            return first_of([_text(each) for each in value], ENTRIES_SHOWN)
        case _:
            return time_as_sent(value) if isinstance(value, datetime) else str(value)


def confirm_in_terminal(question: str, refusal: str) -> None:
    """Ask a person to agree. A script cannot answer and must keep working, so it is not asked.

    Raises:
        ControlError: ``not_confirmed``, with the text ``refusal``.
    """
    if sys.stdin.isatty():
        sys.stderr.write(f"{question} [y/N] ")
        sys.stderr.flush()
        if sys.stdin.readline().strip().lower() not in ("y", "yes"):
            raise ControlError("not_confirmed", refusal)
