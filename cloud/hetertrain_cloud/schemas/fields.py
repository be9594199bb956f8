"""The base of all request and response bodies, and constrained strings with readable errors."""

from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Annotated, Any, Literal, Self

from pydantic import (
    AfterValidator,
    AwareDatetime,
    BaseModel,
    ConfigDict,
    Field,
    StringConstraints,
    ValidationError,
    ValidatorFunctionWrapHandler,
    WrapValidator,
)

from hetertrain_core.protocol.messages import NAME_PATTERN
from hetertrain_core.protocol.rules.recording import SIGNAL_PATTERN

EnrolmentState = Literal["pending", "active", "revoked", "decommissioned"]

LABELS_MAX = 16
WORDS: dict[str, str] = {
    SIGNAL_PATTERN: "a letter or _, and then up to 127 letters, digits, _, . and -",
}
"""What each pattern asks for, in words."""


class Body(BaseModel):
    """Base of what clients send and get: nothing unknown, and no type taken for another."""

    model_config = ConfigDict(extra="forbid", strict=True, hide_input_in_errors=True)

    @classmethod
    def of(cls, row: object, **more: object) -> Self:
        """Fill a body with the attributes of a row, and ``more``."""
        names = cls.model_fields.keys() - more.keys()
        return cls.model_validate({name: getattr(row, name) for name in names} | more)


def like(pattern: str, words: str) -> StringConstraints:
    """Accept texts that match a pattern; ``words`` tell people what that is."""
    WORDS[f"^{pattern}$"] = words
    return StringConstraints(pattern=f"^{pattern}$")


def _line(least: int, most: int) -> StringConstraints:
    words = f"{least} to {most} characters on one line" if least else f"at most {most} characters"
    return like(rf"[^\x00-\x1f\x7f]{{{least},{most}}}", words)


_LETTERS = "1 to 64 letters, digits and . _ -"
_KEY = r"[A-Za-z0-9][A-Za-z0-9._/-]{0,63}"
Name = Annotated[str, like(NAME_PATTERN, f"{_LETTERS}, beginning with a letter or digit")]
NamePart = Annotated[str, like(r"[A-Za-z0-9._-]{1,64}", _LETTERS)]
Title = Annotated[
    str,
    like(
        r"[A-Za-z0-9][A-Za-z0-9 ._-]{0,63}",
        f"{_LETTERS}, and spaces, beginning with a letter or digit",
    ),
]
LabelKey = Annotated[str, like(_KEY, f"{_LETTERS} /, beginning with a letter or digit")]
LabelValue = Annotated[str, _line(0, 128)]
Labels = Annotated[dict[LabelKey, LabelValue], Field(max_length=LABELS_MAX)]
LabelPair = Annotated[str, like(rf"{_KEY}=[^\x00-\x1f\x7f]{{0,128}}", "KEY=VALUE")]
Word = Annotated[str, _line(1, 64)]
Line = Annotated[str, _line(1, 128)]
LongLine = Annotated[str, _line(1, 512)]
CellHost = Annotated[
    str,
    like(
        r"(?:(?:[A-Za-z0-9.:-]|\{node\}){1,253}|[0-9A-Fa-f.:]{2,45}/[0-9]{1,3})",
        "a host name, in which {node} stands for the shard's name; an address; or a network",
    ),
]
Role = Literal["vehicle", "edge"]


def _in_utc(at: datetime) -> datetime:
    try:
        return at.astimezone(UTC)
    except OverflowError:
        raise ValueError("it is before the year 1 or after 9999 in UTC") from None


Time = Annotated[AwareDatetime, AfterValidator(_in_utc)]


def _one_error(value: object, validate: ValidatorFunctionWrapHandler) -> object:
    """Report a wrong version once, and not once for each of its forms."""
    try:
        return validate(value)
    except ValidationError:
        raise ValueError("it must be a version's number, best or latest") from None


VersionName = Annotated[
    Annotated[int, Field(ge=0, lt=1 << 62)] | Literal["best", "latest"], WrapValidator(_one_error)
]
VERSION_WORDS = "a number, `best`, or `latest` for the newest version whose model is saved"


def expected(error: Mapping[str, Any]) -> str:
    """Say what was expected in place of what pydantic found wrong."""
    pattern = error.get("ctx", {}).get("pattern")
    said = str(error["msg"]).removeprefix("Value error, ").removeprefix("String should have ")
    return WORDS.get(pattern) or said
