"""Settings of the parts: flag over environment over TOML file over default, and where each value
came from.

A part's settings are a frozen ``Settings`` class with a ``section``: its variables begin with
``HETERTRAIN_VEHICLE_``, its TOML table is ``[vehicle]``. What several parts share may be given
once, as ``HETERTRAIN_BROKER_HOST`` or in ``[common]``; the part's own wins.
"""

import argparse
import io
import logging
import os
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any, ClassVar, Literal, get_args, get_origin

from pydantic import BaseModel, ConfigDict, SecretStr, ValidationError
from pydantic.fields import FieldInfo

from hetertrain_core.base.errors import SettingsError
from hetertrain_core.base.setting_names import PREFIX as PREFIX
from hetertrain_core.base.setting_names import SettingNames, own_variables
from hetertrain_core.base.text import encoding_of, printable, suggestion
from hetertrain_core.base.toml_text import parse_toml

DEFAULT_FILE = "hetertrain.toml"
SECRET_WORDS = ("password", "passphrase", "secret", "token", "database_url", "key_pem")
"""Settings that end so are secrets, of whichever part, and fields of the log that contain one."""


class Settings(BaseModel):
    """Base of all settings: frozen, and unknown keys are errors. ``load`` collects them."""

    # A failed validation must not print a password among its inputs.
    model_config = ConfigDict(
        frozen=True,
        extra="forbid",
        hide_input_in_errors=True,
        validate_default=True,
        defer_build=True,
    )
    section: ClassVar[str] = "common"
    is_partial: ClassVar[bool] = False
    """Whether the section has more keys, which are another class's business."""
    is_strict: ClassVar[bool] = False
    """Whether any name that no part reads is an error, because it may be a lost restriction."""

    def note_overrides(self, names: frozenset[str]) -> None:
        """Learn from ``load`` which values a flag, a variable or the part's own table gave."""


@dataclass(frozen=True, slots=True)
class Loaded[S: Settings]:
    """Settings, and for each field where its value came from."""

    settings: S
    origins: dict[str, str]


@dataclass(frozen=True, slots=True)
class Given:
    """The values that were given before validation, and their origins."""

    values: dict[str, Any]
    origins: dict[str, str]
    unknown: tuple[str, ...] = ()
    """A message for each table, key or variable that no part reads."""


def load[S: Settings](
    settings_class: type[S], flags: Mapping[str, object], file: Path | None
) -> Loaded[S]:
    """Collect and validate a part's settings.

    Raises:
        SettingsError: the file cannot be read, a name is unknown, or a value is missing or wrong;
            the message names flag, variable and key.
    """
    found = given(settings_class, flags, file)
    report_unknown(settings_class, found)
    try:
        settings = settings_class(**found.values)
    except ValidationError as error:
        raise SettingsError(_explain(settings_class, found.origins, error)) from error
    own = (name for name, origin in found.origins.items() if not origin.endswith("[common]"))
    settings.note_overrides(frozenset(own))
    return Loaded(
        settings, {n: found.origins.get(n, "default") for n in settings_class.model_fields}
    )


def given(settings_class: type[Settings], flags: Mapping[str, object], file: Path | None) -> Given:
    """Collect what was given, by rising precedence, without validating it."""
    section = settings_class.section
    path = settings_file(file)
    tables = {} if path is None else read_toml(path, "the settings file")
    stray = sorted(key for key, table in tables.items() if not isinstance(table, dict))
    if stray:
        names = printable(", ".join(stray))
        raise SettingsError(f"{names} in {path} must be in a table, as [{section}]")
    _check_keys(settings_class, tables.get(section, {}), path)
    known, environment = settings_class.model_fields, own_variables(os.environ)
    values: dict[str, Any] = {}
    origins: dict[str, str] = {}
    for table in ("common", section):
        for name, value in tables.get(table, {}).items():
            if name in known:
                values[name] = value
                origins[name] = f"file {path} [{table}]"
    for prefix in (PREFIX, f"{PREFIX}{section.upper()}_"):
        for name, info in known.items():
            variable = f"{prefix}{name.upper()}"
            if text := environment.get(variable):
                values[name] = _parts(name, text, _container(info))
                origins[name] = f"environment {variable}"
    for name, value in flags.items():
        values[name] = value
        origins[name] = f"flag {flag_name(name)}"
    if settings_class.is_partial:
        return Given(values, origins)
    valid = SettingNames(section, known)
    unknown = (*valid.unknown_in_file(tables, str(path)), *valid.unknown_variables(environment))
    return Given(values, origins, tuple(map(printable, unknown)))


def report_unknown(settings_class: type[Settings], found: Given) -> None:
    """Warn of the names that no part reads.

    Raises:
        SettingsError: there is such a name, and the class ``is_strict``.
    """
    if found.unknown and settings_class.is_strict:
        advice = "Correct or remove each such name, because a restriction in it would not apply."
        raise SettingsError("\n".join((*found.unknown, advice)))
    warn(found.unknown)


def warn(warnings: Iterable[str]) -> None:
    """Report each ignored name once."""
    for warning in dict.fromkeys(warnings):
        logging.getLogger("hetertrain").warning("warning: ignored %s", warning)


def read_text(path: Path, what: str) -> str:
    """Return the text of a file in UTF-8 or UTF-16, without its byte order mark.

    Raises:
        SettingsError: it cannot be read.
    """
    try:
        content = path.read_bytes()
        return io.TextIOWrapper(io.BytesIO(content), encoding_of(content)).read()
    except UnicodeError as error:
        raise SettingsError(f"cannot read {what} {path}: {error}; save it as UTF-8") from error
    except OSError as error:
        raise SettingsError(f"cannot read {what} {path}: {error}") from error


def read_toml(path: Path, what: str) -> dict[str, Any]:
    """Return the content of a TOML file, read as ``read_text`` does.

    Raises:
        SettingsError: it cannot be read, or is not TOML.
    """
    text = read_text(path, what)
    try:
        return parse_toml(text)
    except ValueError as error:
        raise SettingsError(f"cannot read {what} {path}: {error}") from error


def flag_name(field: str) -> str:
    """Return the command-line flag of a field."""
    return "--" + field.replace("_", "-")


def variable_name(settings_class: type[Settings], field: str) -> str:
    """Return the environment variable of a field."""
    return f"{PREFIX}{settings_class.section}_{field}".upper()


def is_secret(info: FieldInfo) -> bool:
    """Tell whether a field holds a secret: it is shown masked, and has no flag, since others can
    read argv.
    """
    return SecretStr in (info.annotation, *get_args(info.annotation))


def forget_secrets(settings_class: type[Settings]) -> None:
    """Remove secrets from the environment, so that no process that is started from now on has them.
    Settings that are loaded keep theirs.
    """
    secrets = {name for name, info in settings_class.model_fields.items() if is_secret(info)}
    endings = tuple(f"_{word.upper()}" for word in (*secrets, *SECRET_WORDS))
    for variable in list(os.environ):
        if variable.startswith(PREFIX) and variable.endswith(endings):
            del os.environ[variable]


def choices_of(annotation: Any) -> tuple[str, ...]:
    """Return the values that a setting of this type may have; empty: they are not few."""
    if get_origin(annotation) is Literal:
        return tuple(map(str, get_args(annotation)))
    if isinstance(annotation, type) and issubclass(annotation, Enum):
        return tuple(str(each.value) for each in annotation)
    others = [each for each in get_args(annotation) if each is not type(None)]
    is_optional = len(others) == 1 < len(get_args(annotation))
    return choices_of(others[0]) if is_optional else ()


def add_flags(
    parser: argparse._ActionsContainer,
    settings_class: type[Settings],
    shown: Sequence[str] = ("*",),
) -> None:
    """Add one flag per field; a flag that is not used is absent from the namespace. The help lists
    only the fields that match a pattern in ``shown``.
    """
    for name, info in settings_class.model_fields.items():
        if is_secret(info):
            continue
        help_text = info.description or ""
        if not info.is_required() and info.default not in (None, {}, ()):
            help_text += f" (default: {info.default})"
        is_shown = any(fnmatchcase(name, pattern) for pattern in shown)
        help_text = help_text.replace("%", "%%") if is_shown else argparse.SUPPRESS
        options: dict[str, Any] = {"dest": name, "default": argparse.SUPPRESS, "help": help_text}
        if info.annotation is bool:
            options["action"] = argparse.BooleanOptionalAction
        elif _container(info) is dict:
            options |= {"action": "append", "metavar": "KEY=VALUE"}
        elif _container(info) is tuple:
            options |= {"action": "append", "metavar": "TEXT"}
        elif choices := choices_of(info.annotation):
            # Only shown: a wrong value gets the same error as from a file or a variable.
            options["metavar"] = "{" + ",".join(choices) + "}"
        else:
            options["metavar"] = name.rsplit("_", 1)[-1].upper()
        parser.add_argument(flag_name(name), **options)


def flags_of(namespace: argparse.Namespace, settings_class: type[Settings]) -> dict[str, object]:
    """Return the flags that were used.

    Raises:
        SettingsError: a ``key=value`` flag has no ``=``.
    """
    flags: dict[str, object] = {}
    for name, info in settings_class.model_fields.items():
        if not hasattr(namespace, name):
            continue
        value = getattr(namespace, name)
        flags[name] = _pairs(name, value) if _container(info) is dict else value
    return flags


def _container(info: FieldInfo) -> object:
    """Return the container of a field's values; a nested model is given like a dict."""
    kinds = get_args(info.annotation)
    is_model = any(isinstance(each, type) and issubclass(each, BaseModel) for each in kinds)
    if type(None) in kinds and any(get_origin(each) is tuple for each in kinds):
        return tuple
    return dict if is_model and type(None) in kinds else get_origin(info.annotation)


def _parts(name: str, text: str, kind: object) -> Any:
    """Return what a variable says of a field whose annotation is of this kind."""
    if kind is dict:
        return _pairs(name, text.split(","))
    return tuple(text.split(";")) if kind is tuple else text


def _pairs(name: str, texts: list[str]) -> dict[str, str]:
    pairs = [text.partition("=") for text in texts]
    if not all(separator for _, separator, _ in pairs):
        raise SettingsError(f"{name} takes KEY=VALUE, got {' '.join(texts)}")
    return {key: value for key, _, value in pairs}


def settings_file(file: Path | None) -> Path | None:
    """Return the settings file that is read if ``file`` is the value of ``--config``."""
    if file is not None:
        return file
    named = os.environ.get(f"{PREFIX}CONFIG")
    if named:
        return Path(named)
    # Path.exists raises in a folder that this user may not enter, as after `sudo -u`.
    return Path(DEFAULT_FILE) if os.access(DEFAULT_FILE, os.F_OK) else None


def _check_keys(
    settings_class: type[Settings], table: Mapping[str, Any], path: Path | None
) -> None:
    strangers = table.keys() - settings_class.model_fields.keys()
    for name in () if settings_class.is_partial else strangers:
        hint = suggestion(name, settings_class.model_fields)
        raise SettingsError(
            f"unknown key {printable(name)} in [{settings_class.section}] of {path}{hint}"
        )


def _explain(
    settings_class: type[Settings], origins: Mapping[str, str], error: ValidationError
) -> str:
    first = error.errors(include_url=False, include_input=False)[0]
    if not first["loc"]:
        return f"{settings_class.section}: {first['msg']}"
    field = str(first["loc"][0])
    if first["type"] == "missing":
        is_flag = not is_secret(settings_class.model_fields[field])
        flag = f"{flag_name(field)}, " if is_flag else ""
        return (
            f"{settings_class.section} needs {field}: give {flag}"
            f"{variable_name(settings_class, field)}, or {field} in [{settings_class.section}] "
            f"of {DEFAULT_FILE}"
        )
    return f"{field} (from {origins.get(field, 'default')}): {first['msg']}"
