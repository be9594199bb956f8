"""Reads the API's JSON into the server's models, whichever version of the cloud has sent it.

Validation would refuse a newer cloud's fields, states and limits, so nothing is validated:

- An unknown key is no attribute, but ``as_sent`` keeps it.
- A missing field has its default. Without one it stays missing, and reading it raises
  ``AttributeError``. It must not become None, which can mean that all is well.
- A value of an unexpected type stays as it is, and so only fails the code that uses it.

Whatever a command signs or trusts therefore needs a check of its own.
"""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import fields, is_dataclass
from datetime import datetime
from functools import cache, partial
from types import NoneType, UnionType
from typing import Annotated, Any, Union, cast, get_args, get_origin

from pydantic import BaseModel

Parser = Callable[[Any], Any]
_SENT = "_sent"


def parse[T](model: type[T], value: object) -> T:
    """Return decoded JSON as a ``model``, which can also be a list of models."""
    kind: Any = model
    return cast(T, _parser(kind)(value))


def as_sent(response: BaseModel) -> dict[str, Any]:
    """Return the JSON object that a model was parsed from: with unknown keys, without defaults."""
    return cast(dict[str, Any], response.__dict__[_SENT])


def time_as_sent(at: datetime) -> str:
    """Write a time as the API does, such as ``2026-01-31T08:00:00Z``."""
    return at.isoformat().replace("+00:00", "Z")


@cache
def _parser(kind: Any) -> Parser:
    origin, inner = get_origin(kind), [each for each in get_args(kind) if each is not NoneType]
    if origin is Annotated or (origin in (Union, UnionType) and len(inner) == 1):
        return _parser(inner[0])
    if origin in (list, tuple):
        item = _parser(inner[0])
        return partial(_if, list, lambda values: origin(map(item, values)))
    if origin is dict:
        key, item = int if inner[0] is int else str, _parser(inner[1])
        return partial(_if, dict, lambda values: {key(k): item(v) for k, v in values.items()})
    if kind is datetime:
        return partial(_if, str, datetime.fromisoformat)
    if isinstance(kind, type) and issubclass(kind, BaseModel):
        return partial(_if, dict, _model_parser(kind))
    if isinstance(kind, type) and is_dataclass(kind):
        return partial(_if, dict, lambda sent: kind(*(sent[each.name] for each in fields(kind))))
    return lambda value: value


def _if(expected: type, convert: Parser, value: object) -> object:
    if isinstance(value, expected):
        with suppress(KeyError, ValueError):
            return convert(value)
    return value


def _model_parser(model: type[BaseModel]) -> Parser:
    kinds: dict[str, Any] = {name: field.annotation for name, field in model.model_fields.items()}
    parsers = {name: _parser(kind) for name, kind in kinds.items()}

    def build(sent: dict[str, Any]) -> BaseModel:
        values = {name: parser(sent[name]) for name, parser in parsers.items() if name in sent}
        built = model.model_construct(set(values), **values)
        built.__dict__[_SENT] = sent  # Pydantic ignores it, as it does a cached property.
        return built

    return build
