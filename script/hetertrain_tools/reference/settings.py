"""The page of settings and job options, from their pydantic models."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator
from typing import Any

from pydantic import BaseModel

from hetertrain._cli import installed_commands
from hetertrain_cloud.aggregator.service import AggregatorSettings
from hetertrain_cloud.console.widgets.specification import SHOWN_BOUND_MAX
from hetertrain_cloud.control.jobs.jobs import JobSpecification, presets
from hetertrain_cloud.schemas.options.job_options import JobOptions
from hetertrain_cloud.schemas.options.option_kinds import Applies, declarations
from hetertrain_cloud.schemas.options.privacy_options import PrivacyOptions
from hetertrain_core.aggregation.pacing.period import FIRST_SECONDS
from hetertrain_core.base import config
from hetertrain_core.base.text import many
from hetertrain_core.learning.recipe import RECIPE
from hetertrain_core.learning.strategies import AUTO
from hetertrain_core.link.service import ConnectionSettings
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
process's arguments. In every TOML file, a key has at most 256 characters, and tables and arrays
are nested at most 32 deep.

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
    yield f"{Applies.RESTART.text} This holds for every option whose row says nothing else."
    described = _descriptions(JobSpecification)
    for name, declared in declarations(JobSpecification).items():
        if declared.jobs != "all":
            described[name] += f"<br>Only for {declared.jobs} jobs."
        if declared.applies is not Applies.RESTART:
            described[name] += f"<br>{declared.applies.text}"
    own = [name for name in described if name not in JobOptions.model_fields]
    rows = [(f"**{code(name)}**", described[name]) for name in own]
    rows += [(_names(AggregatorSettings, n), described[n]) for n in JobOptions.model_fields]
    yield table(("Option", "Description"), rows)
    yield from _policy_defaults()
    yield "### Privacy options"
    yield "The keys of the table `[privacy]`, which makes a job private."
    private = _descriptions(PrivacyOptions)
    yield table(("Key", "Description"), ((f"**{code(n)}**", d) for n, d in private.items()))


def _policy_defaults() -> Iterator[str]:
    sending = RECIPE.sending
    yield "### Defaults of each policy"
    yield (
        "A plain job uses these values where an option is unset or `auto`. With `sap`, the "
        "*period* is the time between a node's updates. It follows the step time of the median "
        f"node, lies between {sending.period_seconds_min:g} and {sending.period_seconds_max:g} "
        f"seconds, and holds more steps if the model has over {sending.large_values:,.0f} values."
    )
    columns = {name: _defaults(name, values) for name, values in presets().items()}
    yield table(
        ("Option", *map(code, columns)),
        ((code(name), *(each[name] for each in columns.values())) for name in columns["sap"]),
    )
    yield (
        "**Setting `pace_seconds` changes the default `pacing` to `fixed`,** so vehicles train "
        "all the time, and the other times keep their least values. "
        "Setting `server_rate` changes the default `strategy` to `fedavg`."
    )


def _defaults(policy: str, preset: dict[str, float | None]) -> dict[str, str]:
    """Return what a job with only this policy uses. A number is shown only if it is constant."""
    job = JobOptions.model_validate({"policy": policy})
    cells = {name: "none" if value is None else f"{value:g}" for name, value in preset.items()}
    for name in job.adaptive_timings() - {"pace_seconds"}:
        seconds = getattr(job.sync_policy(), name)
        cells[name] = f"{many(round(seconds / FIRST_SECONDS), 'period')}, at least {seconds:g} s"
    if "pace_seconds" in job.adaptive_timings():
        cells["pace_seconds"] = f"one period: {RECIPE.sending.period_steps} steps"
    if job.turn_steps():
        cells["pace_steps"] = f"{job.turn_steps()} to {job.turn_steps_max()} in a turn"
    if job.sync_policy().nodes_for_cut(1_000_000) == 1:
        cells["cut_fraction"] = "one node"
    if job.strategy_config().name == AUTO:
        cells["server_rate"] = "chosen by the strategy"
    return cells | {
        "strategy": code(job.strategy_config().name),
        "pacing": code("adaptive" if job.turn_steps() else "fixed"),
        "compression": code("off" if job.sync_policy().is_dense else "on"),
    }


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
