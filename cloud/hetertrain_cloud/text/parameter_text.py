"""A job's task parameters and options as flat values, by which people compare jobs."""

import json
import re
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

Value = bool | int | float | str | None
Values = dict[str, Value]
OPTION_PREFIX = "job."
HIDDEN = "(hidden)"
_SECRET_NAME = re.compile(
    r"(password|passwd|passphrase|secret|token|credentials?|(api|access|private|secret)_?key)$",
    re.IGNORECASE,
)
_URL_LOGIN = re.compile(r"(?<=://)[^/\s]+(?=@)")


def parameter_values(given: Mapping[str, Any], schema: Mapping[str, Any] | None) -> Values:
    """Return a task's parameters with their defaults, and without secrets.

    Args:
        given: the parameters that a job sets.
        schema: the JSON Schema of the task's parameters, or None if it is unknown.
    """
    declared, found = (schema or {}).get("properties", {}), Values()
    for name in {**declared, **given}:
        field = declared.get(name, {})
        value, kinds = given.get(name, field.get("default")), [field, *field.get("anyOf", ())]
        if value and any(kind.get("writeOnly") for kind in kinds):  # As SecretStr is.
            value = HIDDEN
        elif {kind.get("type") for kind in kinds} - {None, "null"} == {"number"}:
            with suppress(TypeError, ValueError, OverflowError):
                value = float(value)  # The task reads 1, "1" and 1.0 alike.
        found |= _flattened(name, _redacted(name, value))
    return found


def option_values(specification: Mapping[str, Any]) -> Values:
    """Return the options that a job of this kind takes, with ``OPTION_PREFIX`` in their names."""
    from hetertrain_cloud.schemas.job_specification import JobSpecification
    from hetertrain_cloud.schemas.options.option_kinds import (
        names_of,  # Too slow to import for --help.
    )

    privacy = specification.get("privacy")
    unused = (
        "parameters",
        "privacy",
        *names_of(JobSpecification, "plain" if privacy else "private"),
    )
    # Other tables stay whole, so that a key that is added later shows as a change.
    found = {name: _scalar(value) for name, value in specification.items() if name not in unused}
    found |= _flattened("privacy", privacy) if privacy else {}
    return {OPTION_PREFIX + name: value for name, value in found.items()}


def value_text(value: Value) -> str:
    """Write a value in full; None gives ``unset``."""
    if value is None:
        return "unset"
    return value if value and isinstance(value, str) and value.isprintable() else json.dumps(value)


def _redacted(name: str, value: Any) -> Any:
    match value:
        case str() if value:
            return HIDDEN if _SECRET_NAME.search(name) else _URL_LOGIN.sub(HIDDEN, value)
        case dict():
            return {key: _redacted(key, each) for key, each in value.items()}
        case list():
            return [_redacted(name, each) for each in value]
    return value


def _flattened(name: str, value: Any) -> Values:
    if not value or not isinstance(value, dict):
        return {name: _scalar(value)}
    parts = (_flattened(f"{name}.{key}", each) for key, each in value.items())
    return {key: each for part in parts for key, each in part.items()}


def _scalar(value: object) -> Value:
    if isinstance(value, Value):
        return value
    return json.dumps(value, ensure_ascii=False, sort_keys=True)
