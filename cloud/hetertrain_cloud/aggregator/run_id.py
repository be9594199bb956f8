"""Names of a job's runs: each is greater than those of all runs before it.

A node takes versions of another run only if that run's name is greater: so it tells a rollback from
old versions that somebody sends again. A name begins with the time, so that names rise though a
disk is lost, and is compared with all names that are known, since a clock can go back.
"""

import re

from hetertrain_core.protocol.code_mark import MARK_PATTERN, code_mark

_NAME = re.compile(f"[0-9a-f]{{12}}({MARK_PATTERN})?")
_SECONDS_DIGITS = 8
CLAIM_SECONDS_MAX = 10 * 365 * 86_400
"""A node's word is taken for a run that began so far in the future at most: names are finite."""


def run_id_at(seconds: float, mark: int, package: str | None = None) -> str:
    """Name a run that begins ``seconds`` after 1970; ``mark`` (16 bits) tells apart two that begin
    at once. ``package``: the SHA-256 of the job's code, if that is not its first.
    """
    return f"{int(seconds):08x}{mark:04x}{code_mark(package)}"


def later_run_id(run_id: str, *before: str) -> str:
    """Return ``run_id`` if it is greater than the names ``before``, else the next greater one."""
    seconds = max((_seconds(name) + 1 for name in before), default=0)
    return max(run_id, f"{seconds:08x}{run_id[_SECONDS_DIGITS:]}")


def is_plausible(claimed: str, run_id: str) -> bool:
    """Tell whether a run that a node names may have been, where one that begins now is called
    ``run_id``.
    """
    return 0 <= _seconds(claimed) <= _seconds(run_id) + CLAIM_SECONDS_MAX


def _seconds(name: str) -> int:
    """Return when a run began by its name; -1: it is no name of ours."""
    return int(name[:_SECONDS_DIGITS], 16) if _NAME.fullmatch(name) else -1
