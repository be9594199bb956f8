"""How the operator's commands are made: most are one call of the API, with a table for people and
``--json`` for programs.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable, Sequence
from typing import Any

from hetertrain.cli import Command
from hetertrain.cli.table import build_table, stdout_console
from hetertrain.cli.table import print_json as print_json
from hetertrain.errors import ControlError, SettingsError
from hetertrain.text import first_of, printable
from hetertrain.url_paths import url_path
from hetertrain_cloud.operator.answers import reading_answers
from hetertrain_cloud.operator.login import URL_VARIABLE, connect

LIST_PAGE, LIST_DEFAULT = 200, 1000
ENTRIES_SHOWN = 20
"""A field of a table shows this many entries of a list; ``--json`` has all."""
PIPED_COLUMNS = 240
"""The width of tables that go to a file."""
Row = dict[str, Any]
Argument = tuple[tuple[str, ...], Row]
Run = Callable[[Any, argparse.Namespace], int | None]
"""Uses a client of the API; returns the exit code."""


def argument(*names: str, **options: Any) -> Argument:
    """Return an argument of a command, as ``argparse`` takes it."""
    return names, options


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
        else:  # Earlier releases took it everywhere.
            parser.add_argument("--limit", type=int, help=argparse.SUPPRESS)

    def main(namespace: argparse.Namespace) -> int:
        if is_list and namespace.limit < 0:
            raise SettingsError(f"--limit must be 0 or more, not {namespace.limit}")
        if not is_list and namespace.limit is not None:
            sys.stderr.write(f"warning: --limit has no effect on {name}\n")
        with connect(namespace) as client:
            return run(client, namespace) or 0

    return Command(name=name, help=text, run=main, add_arguments=add)


def _filled(path: str, a: argparse.Namespace) -> str:
    """Put the arguments into a path such as ``/jobs/{name}/start``."""
    return url_path(*(segment.format_map(vars(a)) for segment in path.split("/")[1:]))


def _given(arguments: Sequence[Argument], path: str, a: argparse.Namespace) -> Row:
    """Return the values of arguments that are given and that the path does not name."""
    names = (o.get("dest") or n[0].lstrip("-").replace("-", "_") for n, o in arguments)
    values = {name: getattr(a, name) for name in names if f"{{{name}}}" not in path}
    return {name: value for name, value in values.items() if value is not None}


def call(
    name: str,
    text: str,
    call: str,
    *arguments: Argument,
    shows: str = "",
    adds: Callable[[Any, Row], Row] = lambda _client, answer: answer,
    prints: Callable[[argparse.Namespace, Row], None] | None = None,
) -> Command:
    """Return the command for a call such as ``POST /jobs/{name}/start``. Arguments that the path
    does not name are the body. ``shows`` is the one field of the answer that people need; ``adds``
    checks and completes the answer, given the client; ``prints`` replaces the table of all fields.
    """
    method, path = call.split()

    @reading_answers()
    def run(client: Any, a: argparse.Namespace) -> None:
        where, body = _filled(path, a), _given(arguments, path, a)
        if method == "DELETE":
            client.delete(where)
            return
        if method == "GET":
            answer = client.get(where)
        elif method == "POST":
            answer = adds(client, client.post(where, body or None))
        else:
            answer = client.change(method, where, body)
        if not shows or a.json:
            (prints or show)(a, answer)
            return
        lines = answer[shows]
        if shows == "secret":  # A token can expire sooner than was asked: with its creator's login.
            at = (answer.get("token") or answer.get("claim") or {}).get("expires_at")
            ends = f"; it expires on {printable(at[:10])}" if at else ""
            sys.stderr.write(f"keep this secret: it is not shown again{ends}\n")
        for line in [lines] if isinstance(lines, str) else lines:
            sys.stdout.write(f"{printable(line)}\n")

    return command(name, text, run, *arguments)


def listing(
    name: str,
    text: str,
    path: str,
    columns: str,
    *arguments: Argument,
    readable: Callable[[Row], Row] = dict,
    note: Callable[[Row], str] = lambda _row: "",
) -> Command:
    """Return the command that lists what is at a path; other arguments are the query.
    ``readable`` rewrites a row for the table; ``note`` gives what to say of a row below it.
    """

    @reading_answers()
    def run(client: Any, a: argparse.Namespace) -> None:
        where, query = _filled(path, a), _given(arguments, path, a)
        found, total = _read(client, where, query, a.limit + 1)
        rows = found[: a.limit]
        if a.json:
            print_json(rows)
        elif rows or not found:
            print_table([readable(row) for row in rows], columns.split())
            for line in filter(None, map(note, rows)):
                sys.stdout.write(f"{printable(line)}\n")
        if len(found) > a.limit:
            count = f" ({total - a.limit:,} more)" if total > a.limit else ""
            sys.stderr.write(f"there are more than {a.limit}{count}: raise --limit to see them\n")

    return command(name, text, run, *arguments, is_list=True)


def _read(client: Any, path: str, query: Row, num_rows: int) -> tuple[list[Row], int]:
    """Return a list's first rows, and its length; that is 0 if the route does not count."""
    rows: list[Row] = []
    cursor = None
    while True:
        page = client.get(path, cursor=cursor, limit=min(num_rows - len(rows), LIST_PAGE), **query)
        rows += page["items"]
        cursor = page["next_cursor"]
        if cursor is None or len(rows) >= num_rows:
            return rows, page.get("total", 0)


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


def _lines(value: Any) -> list[str]:
    """Format a field. A mapping that contains mappings gets one line for each entry."""
    if isinstance(value, dict) and any(isinstance(each, dict) for each in value.values()):
        return [f"{key}: {_text(each)}" for key, each in value.items() if each not in (None, "")]
    return [_text(value)]


def print_table(rows: list[Row], columns: Sequence[str], empty: str = "none yet") -> None:
    """Print a list, or what an empty one means. A column is the path of a field, with dots; one
    that ends with ``?`` is left out unless a row has a value. One that ends with ``.*`` stands for
    a column for each key of that field, such as a metric's name.
    """
    shown: list[tuple[str, list[str]]] = []
    for column in columns:
        *above, name = path = column.removesuffix("?").split(".")
        if name == "*":
            keys = dict.fromkeys(key for row in rows for key in _field(row, above))
            shown += [(printable(key), [*above, key]) for key in keys]
        elif not column.endswith("?") or any(_field(row, path) for row in rows):
            shown.append((name.replace("_", " "), path))
    heads = [head for head, _ in shown]
    cells = ([printable(_text(_field(row, path))) for _, path in shown] for row in rows)
    stdout_console(PIPED_COLUMNS).print(build_table(heads, cells) if rows else empty)


def _field(row: Row, path: Sequence[str]) -> Any:
    value: Any = row
    for name in path:
        value = None if value is None else value.get(name)
    return value


def _text(value: Any) -> str:
    match value:
        case None:
            return "-"
        case bool():
            return "yes" if value else "no"
        case float():
            return f"{value:.4g}"
        case dict():
            given = {key: each for key, each in value.items() if each is not None}
            return ", ".join(f"{key}={_text(each)}" for key, each in given.items()) or "-"
        case list():
            return first_of([_text(each) for each in value], ENTRIES_SHOWN)
        case _:
            return str(value)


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
