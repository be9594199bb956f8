"""The page of errors, exit codes, refused updates and the API's problem codes."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import hetertrain_cloud
from hetertrain._cli import INTERRUPTED, OUTPUT_CLOSED
from hetertrain._cli.doctor.run import EXIT_CODES
from hetertrain_cloud.operator.releases.release_commands import NOTHING_TO_RELEASE_EXIT_CODE
from hetertrain_cloud.text.refusal_help import EXPLANATIONS
from hetertrain_core.base import errors
from hetertrain_core.base.acceptance import JOB_REFUSALS, RELEASE_REFUSALS, TASK_REFUSALS
from hetertrain_tools.reference.markdown import code, codes, prose, table
from hetertrain_tools.reference.source import Function, calls, texts

INTRODUCTION = f"""# Errors and exit codes

## Error classes

All are in `hetertrain.errors`: `from hetertrain.errors import TaskError`. A command that fails with
one prints `error[CODE]: message` to standard error and exits with the class's exit code;
`--log-level debug` adds the traceback. Success exits with 0, invalid arguments with 2, a
command that Ctrl-C interrupts with {INTERRUPTED}, and one whose output nobody reads any more
with {OUTPUT_CLOSED}. `release create --if-better` exits with {NOTHING_TO_RELEASE_EXIT_CODE}
if there is [nothing to release](evaluation.md#conditional-releases)."""
PROBLEMS = """## API problem codes

The API refuses a request with `application/problem+json` (RFC 9457). Programs should act on its
`code`, which is stable. Its `detail` tells people the cause, and usually the remedy.
The CLI reports a refusal as a `ControlError`. `KIND_unknown` stands for `job_unknown`,
`node_unknown` and so on."""
Problem = tuple[str, str]
"""A code and its HTTP status."""


def page() -> Iterator[str]:
    """Yield the page's blocks."""
    yield INTRODUCTION
    yield table(("Class", "Code", "Exit code", "Meaning"), _classes())
    yield "## Exit codes of the doctor"
    yield (
        "A `doctor` command exits with the code of the first layer that failed, or with 0. "
        "[It prints](../how-to/vehicle.md#the-doctor) a remedy for each."
    )
    yield table(("Exit code", "Layer"), ((str(n), code(name)) for name, n in EXIT_CODES.items()))
    yield "## Refused updates"
    yield (
        "Why an aggregator or a gateway refuses an update or a frame. The console, the API and the "
        "[metric](metrics.md) `hetertrain_job_refused` count refusals by these reasons."
    )
    yield table(
        ("Reason", "Meaning", "What to do"),
        ((code(name), prose(e.text), prose(e.advice)) for name, e in EXPLANATIONS.items()),
    )
    yield PROBLEMS
    found = set(problems())
    yield table(
        ("Status", "Codes"),
        (
            (status, codes(sorted(name for name, own in found if own == status)))
            for status in sorted({status for _, status in found})
        ),
    )
    yield "## Refusals that you can accept"
    yield "`--accept CODE` lets a release [go ahead](releases.md#refusals) despite these."
    yield table(("Code", "Meaning"), ((code(n), text) for n, text in RELEASE_REFUSALS.items()))
    yield "It also lets `try` and the `job` commands pass these [findings](packages.md#findings)."
    yield table(("Code", "Meaning"), ((code(n), text) for n, text in TASK_REFUSALS.items()))
    yield "It also lets the cloud take [such a private job](privacy.md#pretrained-models)."
    yield table(("Code", "Meaning"), ((code(n), text) for n, text in JOB_REFUSALS.items()))


def _classes() -> Iterator[tuple[str, ...]]:
    for name, each in vars(errors).items():
        if isinstance(each, type) and issubclass(each, errors.HetertrainError):
            bases = " and ".join(code(base.__name__) for base in each.__bases__)
            is_nested = errors.HetertrainError not in (each, *each.__bases__)
            meaning = prose(each.__doc__ or "") + (f" Subclass of {bases}." if is_nested else "")
            yield code(name), code(each.code), str(each.exit_code), meaning


def problems() -> Iterator[Problem]:
    """Yield each way in which the cloud's source refuses a request."""
    yield from ((name, "409") for name in RELEASE_REFUSALS)
    for path in Path(hetertrain_cloud.__file__).parent.rglob("*.py"):
        source = path.read_text(encoding="utf-8")
        if re.search(r"\b(ProblemError|conflict)\(", source):
            yield from problems_in(ast.parse(source))


def problems_in(tree: ast.AST) -> Iterator[Problem]:
    """Yield the problems that the functions of a syntax tree raise.

    Raises:
        ValueError: a function chooses its code in a way that this does not understand.
    """
    for scope in ast.walk(tree):
        if isinstance(scope, Function) and scope.name != "conflict":
            for name, call in calls(scope, "ProblemError", "conflict"):
                implied = [ast.Constant(409)] if name == "conflict" else []
                yield from _problems_of(scope, *[*implied, *call.args][:2])


def _problems_of(scope: Function, status: ast.expr, problem: ast.expr) -> list[Problem]:
    number = str(status.value) if isinstance(status, ast.Constant) else "other"
    found = [(name, number) for name in texts(problem, scope)]
    found = found or list(_looked_up(scope, number))
    if not found:
        raise ValueError(f"cannot tell the problem codes of {scope.name}")
    return found


def _looked_up(scope: Function, status: str) -> Iterator[Problem]:
    """Yield the codes that a function picks from rows of code, text and condition, or by status."""
    for node in ast.walk(scope):
        match node:
            case ast.Tuple(elts=[ast.Constant(value=str(name)), ast.Constant(value=str()), _]):
                yield name, status
            case ast.Dict():
                yield from ((name, str(key)) for key, name in ast.literal_eval(node).items())
            case ast.Call(func=ast.Attribute(attr="get"), args=[_, ast.Constant(value=str(name))]):
                yield name, status
