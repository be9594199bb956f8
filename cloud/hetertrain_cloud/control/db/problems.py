"""What the control plane refuses, with a stable code each (RFC 9457), and words that texts share.

A time in a text is RFC 3339 in UTC, such as ``2026-01-01T12:00:00Z``. The console looks for it and
shows it in the viewer's time zone.
"""

from collections.abc import Sequence
from datetime import UTC, datetime

from hetertrain_cloud.text.labels import label
from hetertrain_core.base.errors import HetertrainError
from hetertrain_core.base.text import first_of

NAMES_SHOWN = 5


class ProblemError(HetertrainError):
    """A request that is refused; ``problem`` is the code that clients act on."""

    code = "control_refused"
    exit_code = 11

    def __init__(self, status: int, problem: str, detail: str, retry_seconds: int | None = None):
        super().__init__(detail)
        self.status = status
        self.problem = problem
        self.detail = detail
        self.retry_seconds = retry_seconds


def not_found(kind: str, name: object) -> ProblemError:
    """Say that something does not exist."""
    return ProblemError(404, f"{kind}_unknown", f"there is no {label(kind)} {name}")


def conflict(problem: str, detail: str) -> ProblemError:
    """Say that the present state does not allow it."""
    return ProblemError(409, problem, detail)


def time_text(at: datetime) -> str:
    """Write a time."""
    return f"{at.astimezone(UTC):%Y-%m-%dT%H:%M:%SZ}"


def some_names(names: Sequence[str]) -> str:
    """List the first few names, and count the others."""
    return first_of(names, NAMES_SHOWN)


def check_revision(if_match: str | None, revision: int) -> None:
    """Insist that the client knows what it changes.

    Raises:
        ProblemError: 428, it did not say; 412, it was changed meanwhile.
    """
    if if_match is None:
        raise ProblemError(428, "if_match_missing", "send the ETag of what you read as If-Match")
    if if_match.strip() not in ("*", f'"{revision}"'):
        text = "somebody else has changed it in the meantime: read it again, then change it"
        raise ProblemError(412, "changed_meanwhile", text)
