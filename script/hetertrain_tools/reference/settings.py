"""The page of settings and job options, from their pydantic models."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator
from typing import Any

from pydantic import BaseModel

from hetertrain import config
from hetertrain.cli import installed_commands
from hetertrain.service import ConnectionSettings
from hetertrain_cloud.aggregator.service import AggregatorSettings
from hetertrain_cloud.console.specification import SHOWN_BOUND_MAX
from hetertrain_cloud.control.training.jobs import JobSpecification, presets
from hetertrain_cloud.option_kinds import declarations
from hetertrain_cloud.options import JobOptions
from hetertrain_tools.reference.markdown import code, codes, sentence, table

INTRODUCTION = f"""# Settings and job options

A setting comes from the first of these that has it:

1. its flag;
2. the part's environment variable, such as `HETERTRAIN_VEHICLE_BROKER_HOST`;
3. the variable for all parts, such as `HETERTRAIN_BROKER_HOST`;
4. the part's table in the settings file, such as `[vehicle]`;
5. the table `[common]` in the settings file;
6. its default.

The settings file is TOML: the file that `--config` names, else the one in `HETERTRAIN_CONFIG`, else
`{config.DEFAULT_FILE}` in the working directory. `hetertrain config show` prints each value and its
origin. An empty variable counts as unset. Secrets have no flag, because other users can read a
process's arguments.

| Type | Flag | Environment | Settings file |
|---|---|---|---|
| boolean | `--share-log`, `--no-share-log` | `true`, `false` | `true`, `false` |
| list | `--accept-jobs a --accept-jobs b` | `a;b` | `["a", "b"]` |
| map | `--labels a=1 --labels b=2` | `a=1,b=2` | `{{ a = "1", b = "2" }}` |"""
TYPES = {"array": "list", "object": "map"}
BOUNDS = {"minimum": "≥", "exclusiveMinimum": ">", "maximum": "≤", "exclusiveMaximum": "<"}


def page() -> Iterator[str]:
    """Yield the page's blocks."""
    users: dict[type[config.Settings], list[str]] = {}
    for name, command in sorted(installed_commands().items()):
        if command.settings is not None and command.settings().section != "common":
            users.setdefault(command.settings(), []).append(f"hetertrain {name}")
    shared = ConnectionSettings.model_fields
    yield INTRODUCTION
    yield "## Common settings"
    yield "Set these once in `[common]`, or for one part under that part's table and prefix."
    yield _settings(ConnectionSettings, shared)
    for part, names in users.items():
        own = dict(part.model_fields)
        also = []
        for base, link in (
            (ConnectionSettings, "the [common settings](#common-settings)"),
            (JobOptions, "the [job options](#job-options) that have a flag"),
        ):
            if issubclass(part, base):
                also.append(link)
                own = {n: f for n, f in own.items() if not _is_inherited(part, base, n)}
        yield f"## {part.section.capitalize()}"
        yield f"The table `[{part.section}]`, read by {codes(names)}." + (
            f" It also takes {' and '.join(also)}." if also else ""
        )
        yield _settings(part, own)
    yield from _job_options()


def _is_inherited(part: type[BaseModel], base: type[BaseModel], name: str) -> bool:
    return name in base.model_fields and repr(base.model_fields[name]) == repr(
        part.model_fields[name]
    )


def _job_options() -> Iterator[str]:
    yield "## Job options"
    yield (
        "The keys of a job's specification, in the TOML file of `hetertrain job create`, the API "
        "and the console. Flags and variables are those of a standalone `hetertrain aggregator`."
    )
    described = _descriptions(JobSpecification)
    for name, declared in declarations(JobSpecification).items():
        only = "" if declared.jobs == "all" else f"Only for {declared.jobs} jobs. "
        described[name] += f"<br>{only}{declared.applies.text}"
    own = [name for name in described if name not in JobOptions.model_fields]
    rows = [(f"**{code(name)}**", described[name]) for name in own]
    rows += [(_names(AggregatorSettings, n), described[n]) for n in JobOptions.model_fields]
    yield table(("Option", "Description"), rows)
    yield "### Defaults of each policy"
    yield "These apply where the option is unset. A dash means that the policy does not use it."
    schemes = presets()
    yield table(
        ("Option", *map(code, schemes)),
        (
            (code(name), *(_number(values[name]) for values in schemes.values()))
            for name in next(iter(schemes.values()))
        ),
    )


def _number(value: float | None) -> str:
    return "–" if value is None else f"{value:g}"


def _settings(part: type[config.Settings], names: Iterable[str]) -> str:
    described = _descriptions(part)
    return table(
        ("Key, flag, variable", "Description"), ((_names(part, n), described[n]) for n in names)
    )


def _names(part: type[config.Settings], name: str) -> str:
    flags = [] if config.is_secret(part.model_fields[name]) else [config.flag_name(name)]
    variable = config.variable_name(part, name)
    if part.section == "common":
        variable = config.PREFIX + name.upper()
    return "<br>".join([f"**{code(name)}**", *map(code, [*flags, variable])])


def _descriptions(model: type[BaseModel]) -> dict[str, str]:
    """Return each field's description with its type, range and default."""
    schema = model.model_json_schema()
    described = {}
    for name, field in schema["properties"].items():
        if not field.get("description"):
            raise ValueError(f"{model.__name__}.{name} needs a description")
        facts = [_values(field, schema.get("$defs", {}))]
        if name in schema.get("required", ()):
            facts.append("Required.")
        elif field.get("default") not in (None, "", [], {}):
            facts.append(f"Default: {_literal(field['default'])}.")
        if field.get("examples"):
            facts.append(f"Example: {_literal(field['examples'][0])}.")
        described[name] = f"{sentence(field['description'])}<br>{' '.join(facts)}"
    return described


def _literal(value: object) -> str:
    """Write a value as in TOML; a string needs no quotes here."""
    if isinstance(value, dict):
        return code(f"{{ {', '.join(f'{k} = {json.dumps(v)}' for k, v in value.items())} }}")
    return code(value if isinstance(value, str) else json.dumps(value))


def _values(field: dict[str, Any], definitions: dict[str, Any]) -> str:
    field = field | field.get("anyOf", [{}])[0]
    field |= definitions.get(field.get("$ref", "").rpartition("/")[2], {})
    if "enum" in field:
        return f"One of {codes(field['enum'])}."
    kind = {"path": "path", "password": "secret"}.get(field.get("format", ""), field["type"])
    limits = {sign: field[key] for key, sign in BOUNDS.items() if key in field}
    bounds = [f"{sign} {limit:.10g}" for sign, limit in limits.items() if limit <= SHOWN_BOUND_MAX]
    return f"{TYPES.get(kind, kind).capitalize()} {' and '.join(bounds)}".strip() + "."
