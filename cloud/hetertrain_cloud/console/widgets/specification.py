"""A job's specification as a form and as TOML; the API's JSON schema says what can be set.

The same in three forms: ``Specification`` is what the API takes, ``Entries`` what the fields hold,
and then there is a TOML text. Options that are left empty are not in it, and have their defaults.
"""

import json
import re
from collections.abc import Container, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, Literal

from hetertrain_cloud.client import routes
from hetertrain_cloud.console import words
from hetertrain_cloud.console.client import ApiClient
from hetertrain_cloud.schemas.job_specification import JobSpecification
from hetertrain_cloud.schemas.options.option_kinds import OptionDeclaration, Section, declarations
from hetertrain_core.aggregation.pacing.period import TIMINGS
from hetertrain_core.base.toml_text import parse_toml

TEXT_CHARACTERS_MAX = 60_000
"""The API takes no more than 64 KiB."""
SHOWN_BOUND_MAX = 1_000_000
"""Larger bounds are limits of machines, and tell people nothing."""
RULE_SYNTAX = (
    "A rule is SIGNAL OPERATOR VALUE; join alternatives with 'or'. Signals are those of the "
    "Vehicle Signal Specification, and network and time."
)
BASIC = ("task", "max_versions", "parameters", "eligible_labels", "train_when")
"""The options that most jobs need. The form shows them first, and folds all others by section."""
BASICS = (
    "Basics",
    f"What to train, on which vehicles, when, and for how long. {RULE_SYNTAX}",
)
SECTIONS = {
    Section.TASK: (
        "Priority and hardware",
        "Which job a vehicle prefers, and what it needs to take this one.",
    ),
    Section.RULES: ("When vehicles send", RULE_SYNTAX),
    Section.RECORD: (
        "Recording",
        "Vehicles record these signals for the task, as far as their owners allow. Recordings "
        "never leave a vehicle.",
    ),
    Section.EVALUATION: (
        "Evaluation",
        "The headline metric and its direction pick the best version.",
    ),
    Section.END: (
        "When the job ends",
        "Without a limit, a plain job trains until you stop it. A private job also ends when its "
        "budget is spent, or at its deadline.",
    ),
    Section.PRIVACY: (
        "Privacy",
        "Vehicles mask their updates, so that the cloud sees only sums. With epsilon, a key holder "
        "also adds noise. You can't change this later.",
    ),
    Section.MERGING: (
        "Merging",
        "A scheme sets all options at once; sap is Heter-Train's own. Empty fields show its values "
        "in grey.",
    ),
    Section.MORE: ("Advanced", "The scheme's timing, the seed, and uploaded files."),
}
"""Title and explanation of each folded part of the form."""

PARAMETER = "parameters."
"""Begins the name of an option that is a parameter of the job's task."""
DECLARED = declarations(JobSpecification)
Specification = dict[str, Any]
Entries = Mapping[str, str | bool]
Kind = Literal["text", "whole", "number", "choice", "switch", "lines", "pairs", "table"]
"""A table is switched on or off; its keys are options of their own, named ``TABLE.KEY``."""


@dataclass(frozen=True, slots=True)
class Option:
    """Something that can be set."""

    name: str
    kind: Kind
    description: str
    bounds: str
    example: str
    default: str | bool
    choices: tuple[str, ...] = ()
    is_required: bool = False

    @property
    def label(self) -> str:
        """Its name, for people. A task's parameter keeps the name that its author gave it."""
        if self.name.startswith(PARAMETER):
            return self.name.removeprefix(PARAMETER)
        return words.label(self.name.rpartition(".")[2]).capitalize()

    @property
    def declared(self) -> OptionDeclaration:
        """Its declaration; a key of a table has the table's."""
        return DECLARED[self.name.partition(".")[0]]


@dataclass(frozen=True, slots=True)
class JobFormFields:
    """Everything that can be set."""

    options: dict[str, Option]
    presets: dict[str, dict[str, float | None]]
    """The values of each scheme; None: never."""

    def preset(self, name: str, scheme: str) -> str:
        """Say what a scheme sets an option to; empty: nothing."""
        values = self.presets.get(scheme, {})
        if name not in values:
            return ""
        value = values[name]
        text = "never" if value is None else f"{value:.6g}"
        return f"{text} at first" if scheme == "sap" and name in TIMINGS else text


async def form_of(api: ApiClient, job: str | None = None) -> JobFormFields:
    """Ask what can be set; of a job that exists, each parameter of its task by itself.

    Raises:
        ProblemAnswer: the API refused.
    """
    found = await api.send(routes.show_job_schema(job=job))
    options = options_of(found.specification)
    if found.parameters is not None:
        del options["parameters"]
        own = options_of(found.parameters, is_ours=False).values()
        options |= {f"{PARAMETER}{o.name}": replace(o, name=f"{PARAMETER}{o.name}") for o in own}
    return JobFormFields(options, found.presets)


def options_of(schema: Mapping[str, Any], *, is_ours: bool = True) -> dict[str, Option]:
    """Return the options of a JSON schema, by name. A task's schema is not ours to reword."""
    required = schema.get("required", ())
    options = {}
    for name, field in schema["properties"].items():
        options[name] = _option(name, field, is_required=name in required, is_ours=is_ours)
        reference = field.get("anyOf", [{}])[0].get("$ref", "")
        table = schema.get("$defs", {}).get(reference.rpartition("/")[2], {})
        if "properties" in table:
            options[name] = replace(options[name], kind="table", default=False, example="")
            keys = options_of(table, is_ours=is_ours).values()
            options |= {f"{name}.{o.name}": replace(o, name=f"{name}.{o.name}") for o in keys}
    return options


def entries_of(specification: Specification, options: Mapping[str, Option]) -> dict[str, Any]:
    """Return what the fields hold for a specification."""
    return {
        name: _entry(option.kind, _found(specification, name), option.default)
        for name, option in options.items()
    }


def read_entries(
    entries: Entries, options: Mapping[str, Option]
) -> tuple[Specification, dict[str, str]]:
    """Return the specification that the fields hold, and the errors by option."""
    specification: Specification = {}
    errors: dict[str, str] = {}
    for name, option in options.items():
        entry = entries.get(name, "")
        try:
            value = _value(option.kind, entry)
        except ValueError as error:
            errors[name] = str(error)
            continue
        if option.is_required and value is None:
            errors[name] = "this is required"
        elif value is not None and entry != option.default:
            table, _, key = name.rpartition(".")
            if table in options and not entries.get(table):
                errors[name] = f"switch on {table}, or leave this empty"
            else:
                into = specification.setdefault(table, {}) if table else specification
                into[key] = {} if option.kind == "table" else value
    return specification, errors


def with_types(read: Specification, source: Specification) -> Specification:
    """Give the values of KEY=VALUE fields their types back, such as a list of scaling factors.

    Args:
        read: what ``read_entries`` returned, in which such values are text.
        source: the specification from which the fields were filled.
    """

    def typed(text: Any, before: Any) -> Any:
        if text == str(before).strip():
            return before
        with suppress(ValueError, TypeError, RecursionError):
            if not isinstance(before, str):
                return json.loads(text, parse_constant=str)
        return text

    return read | {
        name: {key: typed(text, source[name].get(key, "")) for key, text in read[name].items()}
        for name in ("parameters", "strategy_options")
        if name in read and isinstance(source.get(name), dict)
    }


def _found(specification: Specification, name: str) -> Any:
    table, _, key = name.rpartition(".")
    found = specification.get(table) if table else specification
    return found.get(key) if isinstance(found, dict) else None


def names_in(section: Section, options: Mapping[str, Option]) -> list[str]:
    """Return the options of a section, without the basic ones, in the order of the form."""
    names = (name for name, each in options.items() if each.declared.section == section)
    return in_order(name for name in names if name.partition(".")[0] not in BASIC)


def basic_names(options: Mapping[str, Option]) -> list[str]:
    """Return the options that the form always shows, with the task's parameters."""
    return [name for basic in BASIC for name in options if name.partition(".")[0] == basic]


def write_toml(specification: Specification) -> str:
    """Write a specification as TOML, an option a line."""
    return "".join(
        f"{_key(name)} = {_toml(specification[name])}\n"
        for name in in_order(specification)
        if specification[name] is not None
    )


def read_toml(text: str) -> Specification:
    """Read a specification written as TOML.

    Raises:
        ValueError: it is no TOML, or has a value that no option takes; the message names the line
            if it can.
    """
    if len(text) > TEXT_CHARACTERS_MAX:
        raise ValueError(f"at most {TEXT_CHARACTERS_MAX:,} characters")
    found = parse_toml(text)
    try:
        json.dumps(found, allow_nan=False)
    except TypeError, ValueError:
        raise ValueError("no option takes a date, a time, nan or inf") from None
    return found


def line_of(text: str, name: str) -> int | None:
    """Return the line of a TOML text that sets an option; None: no line does."""
    pattern = re.compile(rf"""\s*(\[\s*)?["']?{re.escape(name)}["']?\s*[=.\]]""")
    for number, line in enumerate(text.splitlines(), 1):
        if pattern.match(line):
            return number
    return None


def refusals(errors: Sequence[tuple[str, str]], fields: Container[str] = ()) -> dict[str, str]:
    """Return the API's errors by option; by a table's key, if that is one of ``fields``."""
    found: dict[str, str] = {}
    for where, message in errors:
        parts = [part for part in where.split(".") if part not in ("body", "specification")]
        key = ".".join(parts[:2])
        name = key if key in fields else key.partition(".")[0]
        found[name] = f"{found[name]}; {message}" if name in found else message
    return found


def without_defaults(specification: Specification, options: Mapping[str, Option]) -> Specification:
    """Return only the options that do not have their defaults."""
    kept = {
        name: specification[name]
        for name in in_order(specification)
        if name not in options
        or _entry(options[name].kind, specification[name], options[name].default)
        != options[name].default
    }
    for table in [name for name in kept if name in options and options[name].kind == "table"]:
        keys = {name.removeprefix(f"{table}."): options[name] for name in options if "." in name}
        kept[table] = without_defaults(kept[table], keys)
    return kept


def merged(before: Specification, own: Specification, other: Specification) -> Specification:
    """Apply the changes from ``before`` to ``own`` to ``other``, in tables key by key."""
    found = dict(other)
    for name in before | own:
        old, new = before.get(name), own.get(name)
        if new == old:
            continue
        if isinstance(new, dict):
            found[name] = merged(old or {}, new, other.get(name) or {})
        elif name in own:
            found[name] = new
        else:
            found.pop(name, None)
    return found


def in_order(names: Iterable[str]) -> list[str]:
    """Put options in the order of the form."""
    sections = list(Section)
    placed = sorted(DECLARED, key=lambda n: (sections.index(DECLARED[n].section), n != "task"))
    place = {name: number for number, name in enumerate(placed)}
    return sorted(names, key=lambda name: place.get(name.partition(".")[0], len(place)))


def written(value: object) -> list[str]:
    """Write an option's value for people, line by line."""
    match value:
        case bool():
            return ["yes" if value else "no"]
        case dict():
            lists = {k: ", ".join(map(str, v)) for k, v in value.items() if isinstance(v, list)}
            return words.label_texts(value | lists)
        case list():
            return [str(item) for item in value]
        case float():
            return [f"{value:.12g}"]
        case _:
            return [str(value)]


def _option(name: str, field: Mapping[str, Any], *, is_required: bool, is_ours: bool) -> Option:
    types = [part for part in field.get("anyOf", [field]) if part.get("type") != "null"]
    kind = _kind(types[0])
    example = next(iter(field.get("examples", ())), None)
    description = field.get("description", "")
    return Option(
        name=name,
        kind=kind,
        description=description and words.sentence(description, is_ours=is_ours),
        bounds=_bounds(types[0]),
        example="" if example is None else str(_entry(kind, example, "")),
        default=_entry(kind, field.get("default"), False if kind == "switch" else ""),
        choices=tuple(map(str, types[0].get("enum", ()))),
        is_required=is_required,
    )


def _kind(field: Mapping[str, Any]) -> Kind:
    if "enum" in field:
        return "choice"
    kinds: dict[str, Kind] = {
        "boolean": "switch",
        "integer": "whole",
        "number": "number",
        "array": "lines",
        "object": "pairs",
    }
    return kinds.get(field.get("type", ""), "text")


def _bounds(field: Mapping[str, Any]) -> str:
    texts = {
        "exclusiveMinimum": "more than {:,g}",
        "minimum": "at least {:,g}",
        "exclusiveMaximum": "less than {:,g}",
        "maximum": "at most {:,g}",
        "maxItems": "at most {:,g} lines",
        "maxProperties": "at most {:,g} lines",
    }
    found = [text.format(field[key]) for key, text in texts.items() if _tells(field.get(key))]
    return words.sentence(", ".join(found), is_ours=True) if found else ""


def _tells(bound: float | None) -> bool:
    return bound is not None and abs(bound) < SHOWN_BOUND_MAX


def _entry(kind: Kind, value: Any, default: str | bool) -> str | bool:
    """Write a value as its field holds it."""
    if value is None:
        return default
    if kind in ("switch", "table"):
        return value is True or isinstance(value, dict)
    if kind == "pairs" and isinstance(value, dict):
        return "\n".join(words.label_texts(value))
    if kind == "lines" and isinstance(value, (list, tuple)):
        return "\n".join(map(str, value))
    if isinstance(value, float) and value.is_integer() and abs(value) < 1e15:
        return str(int(value))
    return str(value)


def _value(kind: Kind, entry: str | bool) -> Any:
    """Read what a field holds; None: nothing.

    Raises:
        ValueError: the option cannot have such a value.
    """
    if isinstance(entry, bool):
        return entry
    text = entry.strip()
    if not text:
        return None
    match kind:
        case "whole":
            return _number(int, text, "enter a whole number")
        case "number":
            return _number(float, text, "enter a number")
        case "lines":
            return [line.strip() for line in text.splitlines() if line.strip()]
        case "pairs":
            return words.read_labels(text)
        case _:
            return text


def _number(read: type[int] | type[float], text: str, help_text: str) -> float:
    try:
        number = read(text)
    except ValueError:
        raise ValueError(help_text) from None
    if number != number or number in (float("inf"), float("-inf")):
        raise ValueError(help_text)
    return number


def _toml(value: Any) -> str:
    match value:
        case bool():
            return "true" if value else "false"
        case int() | float():
            return repr(value)
        case dict():
            pairs = ", ".join(f"{_key(str(key))} = {_toml(item)}" for key, item in value.items())
            return f"{{ {pairs} }}" if pairs else "{}"
        case list() | tuple():
            return f"[{', '.join(map(_toml, value))}]"
        case _:
            # TOML's basic strings are JSON's, except that DEL must be escaped.
            return json.dumps(str(value), ensure_ascii=False).replace("\x7f", "\\u007f")


def _key(text: str) -> str:
    return text if re.fullmatch(r"[A-Za-z0-9_-]+", text) else _toml(text)
