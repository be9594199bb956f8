"""The page of the wire protocol's messages, from their classes and docstrings."""

from __future__ import annotations

import ast
import dataclasses
import json
import re
import types
import typing
from collections.abc import Iterator
from enum import Enum, StrEnum
from importlib import import_module
from pathlib import Path
from typing import Any

import hetertrain
from hetertrain_core.base.reasons import Code, OffsetFailure, Refusal
from hetertrain_core.evaluation.pooling import Kind, Statistic
from hetertrain_core.link.uplink.received import DownloadCause
from hetertrain_core.protocol import frames, messages
from hetertrain_core.protocol.description import ModelDescription
from hetertrain_core.protocol.exchanges.files import FileName
from hetertrain_core.protocol.rules.recording import RecordingStatus
from hetertrain_core.releases.canary.production_error import Window
from hetertrain_core.releases.canary.shadow import Paired, Reference
from hetertrain_core.releases.files import difference
from hetertrain_core.releases.release import Manifest
from hetertrain_core.releases.standing import ReasonCode, Standing
from hetertrain_tools.reference import public
from hetertrain_tools.reference.markdown import code, codes, prose, sentence, table

INTRODUCTION = """# Messages

This page lists the fields of each message of [the wire protocol](../protocol.md), in the order in
which they are signed. A default is the value of a field that is left out, and not a job's default.
A field without one is required. The payload follows the header, and is not part of its map. A
nested structure is a map, without a frame.

The fields of a *signed* message end with two that its table leaves out: `signature`
(`bin ≤ 128`) and `certificate` (`bin ≤ 2048`). Both are empty by default, and are explained under
[signatures](../protocol.md#signatures)."""
TYPES = """## Types

`bool`, `int`, `float`, `str`, `bin` and `nil` are MessagePack's. `[a, b]` is an array of two,
`[a, …]` one of any length, and `{a: b}` a map. A limit applies to a number's value, and to the
length of anything else. A value beyond its limit makes the whole frame invalid. `rules` are written
as [the vehicle's](../vehicle.md#when-it-trains-and-sends)."""
UP, DOWN, BOTH = "from the vehicle", "to the vehicle", "both ways"
SECTIONS = {
    "Presence": (
        "See [heartbeats](../protocol.md#heartbeats), and a long turn's "
        "[length](../../explanation/algorithm.md#the-length-of-a-turn) and "
        "[scale](../../explanation/algorithm.md#turns).",
        {"NodeState": UP, "Invitation": DOWN, "TierConfirmed": DOWN, "CodecAccepted": DOWN},
    ),
    "Transfers": (
        "See [transfers](../protocol.md#transfers) and "
        "[planes](codec.md#rebuilding-a-model-from-planes).",
        {"Begin": BOTH, "Chunk": BOTH, "Missing": BOTH}
        | {"PlaneRequest": UP, "Planes": DOWN, "CandidatePlanes": DOWN},
    ),
    "Training": (
        "See [versions](../protocol.md#versions), [updates](../protocol.md#updates), "
        "[the codec](codec.md) and [the algorithm](../../explanation/algorithm.md).",
        {"Update": f"{UP}, in a transfer", "Verdict": DOWN, "Receipt": DOWN}
        | {"FleetMoments": DOWN, "FleetClasses": DOWN}
        | {"ModelContent": f"{DOWN}, in a transfer", "Sync": DOWN, "Flushed": UP, "Pull": DOWN},
    ),
    "Private training": (
        "See [the exchange](privacy.md#training), [the plan](privacy.md#plan) and "
        "[the report](privacy.md#report).",
        {"PrivateState": UP, "Call": DOWN}
        | {"PrivateModel": f"{DOWN}, in a transfer", "MaskedReport": f"{UP}, in a transfer"},
    ),
    "Orders": (
        "A vehicle acts only on a `number` above the last of its kind, and on its own `node`.",
        {"JobOrder": DOWN, "Assignment": DOWN, "WantedJob": "inside `Assignment`"}
        | {"LogRequest": DOWN, "LogLines": UP},
    ),
    "Questions": (
        "See the definitions of [statistics](privacy.md#statistics) and of "
        "[evaluations](privacy.md#evaluation).",
        {"Question": DOWN, "Reply": UP, "ReplyTaken": DOWN},
    ),
    "Cells": (
        "These messages call a data centre's [shards](../../how-to/cells.md) *cells*.",
        {"CellList": DOWN, "CellAddress": "inside `CellList`", "CellPresence": DOWN},
    ),
    "Files": (
        "Packages, releases and the models to evaluate travel as files.",
        {"FileRequest": UP, "FileChunk": DOWN},
    ),
    "Inventories": (
        "The cloud [counts the vehicles](../packages.md#libraries) that lack a library.",
        {"InventoryRequest": DOWN, "Inventory": UP},
    ),
    "Renewals": (
        "A gateway can [carry the renewal](../protocol.md#renewal-through-a-gateway) of a "
        "vehicle's certificate.",
        {"RenewalRequest": UP, "RenewalAnswer": DOWN},
    ),
    "Evaluation": (
        "A large candidate is cheaper to [rebuild](codec.md#rebuilding-a-candidate) than to fetch.",
        {"EvaluationPlan": DOWN, "BlobChunk": DOWN, "EvaluationReport": UP, "PooledReport": UP}
        | {"StatisticsWanted": DOWN, "ReportTaken": DOWN},
    ),
    "Packages and releases": (
        "Code and released models are signed by *publishers*, not by the cloud. The owner's *fleet "
        "key* signs the list of publishers, and a vehicle knows that key by its fingerprint. See "
        "also [packed files](#packed-files), and the manifest's "
        "[rule](../../how-to/rollout.md) `watch`.",
        {"Publishers": "inside `TaskPackage` and `Release`", "TaskPackage": f"{DOWN}, as a file"}
        | dict.fromkeys(("Release", "Recall", "Shadows", "Alternatives"), "inside `Assignment`")
        | {"ReleaseState": "inside `NodeState`"},
    ),
    "Recordings": (
        "See [what a job asks for](../../how-to/recording.md#2-ask-for-the-signals-in-the-job), "
        "and the meaning of each "
        "[status](../../how-to/recording.md#3-check-that-vehicles-record).",
        {"RecordPlans": "inside `Assignment`", "RecordPlan": "inside `RecordPlans`"},
    ),
}
"""By heading, an introduction, and how each message that a vehicle speaks travels."""
SPOKEN = {name: way for _, ways in SECTIONS.values() for name, way in ways.items()}
UNSPOKEN = {
    "from gateways and aggregators to the cloud; not described here": (
        "PartialSums Bundle AggregatorStatus CellStatus StatusTaken ReportBundle HeldAssignments"
    ),
    "from the cloud to gateways; not described here": "SampledPlan ReportWanted",
    "within one machine; never sent": (
        "TrainCommand InterruptCommand TrainerReady Trained TrainFailed MemoryShared SavedVector "
        "SavedResidual ModelBuilt AnchorGiven DataChanged PrivateCommand ChosenBatch ClosedBatch "
        "OpenedSum"
    ),
}
ENUMERATIONS: tuple[type[Enum], ...] = (
    *(messages.Mode, messages.Need, messages.UpdateOutcome, messages.Reason),
    *(
        Code,
        Refusal,
        OffsetFailure,
        RecordingStatus,
        DownloadCause,
        Kind,
        Standing,
        ReasonCode,
        Reference,
    ),
)
FORMATS = (ModelDescription, Statistic, Window, Paired)
"""Classes whose docstrings specify the bytes of a field or a file."""
ALIASES: dict[str, object] = {
    "name": messages.Name,
    "count": messages.Count,
    "int64": messages.Integer,
    "text": messages.Text,
    "short text": messages.ShortText,
    "digest": messages.Digest,
    "sha256": FileName,
    "sha256 or empty": messages.PackageName,
    "seconds": messages.Seconds,
    "finite": messages.Number,
    "rules": messages.Rules,
    "metric name": messages.MetricName,
    "metrics": messages.Metrics,
    "raw metrics": messages.RawMetrics,
    "statistics": messages.EncodedStatistics,
    "class shares": messages.ClassShares,
}
SIGNED = ("signature", "certificate")
SIGNS = {"ge": "≥", "gt": ">", "min_length": "≥", "le": "≤", "lt": "<", "max_length": "≤"}


def kinds() -> dict[int, type[frames.Message]]:
    """Return all messages by number, whichever part defines them."""
    root = Path(hetertrain.__file__).parents[2]
    for path in sorted(root.glob("*/hetertrain*/**/*.py")):
        if "\n@message(" in path.read_text(encoding="utf-8"):
            import_module(".".join(path.relative_to(root).with_suffix("").parts[1:]))
    ours = (n for n, kind in frames.KINDS.items() if kind.__module__.startswith("hetertrain"))
    return {number: frames.KINDS[number] for number in sorted(ours)}


def page() -> Iterator[str]:
    """Yield the page's blocks, in which each name that has a heading is a link."""
    blocks = list(_blocks())
    names = {block[4:] for block in blocks if block.startswith("### ")}

    def link(found: re.Match[str]) -> str:
        return f"[{found[0]}](#{found[1].lower()})" if found[1] in names else found[0]

    for block in blocks:
        yield re.sub(r"`([A-Z]\w+)(\.\w+)?`", link, block)


def _blocks() -> Iterator[str]:
    known = kinds()
    by_name = {kind.__name__: kind for kind in known.values()}
    yield INTRODUCTION
    yield "## Numbers"
    yield _numbers({kind.__name__: number for number, kind in known.items()})
    yield TYPES
    yield table(("Type", "Is"), ((code(n), code(_spelt(hint, []))) for n, hint in ALIASES.items()))
    described: list[type] = list(by_name.values())
    for heading, (introduction, ways) in SECTIONS.items():
        yield from (f"## {heading}", introduction)
        for name in ways:
            yield from _structure(by_name[name], described)
    yield "## Values"
    yield "The reasons of a `Verdict` are explained under [errors](../errors.md#refused-updates)."
    for values in ENUMERATIONS:
        yield from _enumeration(values)
    yield "## Formats of fields and files"
    for kind in FORMATS:
        yield from _heading(kind)
    yield from _heading(Manifest)
    keys = Manifest.model_fields.items()
    yield table(("Key", "Meaning"), ((code(k), sentence(f.description or "")) for k, f in keys))
    yield "### Packed files"
    yield from _paragraphs(public.parse(difference.__name__)[1])


def _numbers(numbers: dict[str, int]) -> str:
    """Write the table of all messages.

    Raises:
        ValueError: the page has no place for a message, or names one that does not exist.
    """
    if odd := numbers.keys() ^ {*SPOKEN, *" ".join(UNSPOKEN.values()).split()}:
        raise ValueError(f"{', '.join(sorted(odd))}: correct SECTIONS or UNSPOKEN in {__name__}")
    rows = [(str(n), code(name), SPOKEN[name]) for name, n in numbers.items() if name in SPOKEN]
    for way, listed in UNSPOKEN.items():
        names = listed.split()
        rows.append((", ".join(str(numbers[name]) for name in names), codes(names), way))
    return table(("Number", "Message", "Travels"), rows)


def _structure(kind: type, described: list[type]) -> Iterator[str]:
    """Yield the section of a class, and those of its nested classes that are not ``described``."""
    yield from _heading(kind)
    fields = [each for each in dataclasses.fields(kind) if each.init]
    if (base := kind.__mro__[1]).__name__ in SPOKEN:
        fields = fields[len([each for each in dataclasses.fields(base) if each.init]) :]
        yield f"It has the fields of {code(base.__name__)}{', and then these' if fields else ''}."
    elif not fields:
        yield "Its header is an empty map."
    if tuple(f.name for f in fields if f.name != frames.PAYLOAD)[-2:] == SIGNED:
        fields = [each for each in fields if each.name not in SIGNED]
        yield "It is signed."
    hints, meanings = typing.get_type_hints(kind, include_extras=True), _meanings(kind)
    nested: list[type] = []
    rows = [
        (code(f.name), code(_type(hints[f.name], nested)), _default(f), meanings.get(f.name, ""))
        for f in fields
        if f.name != frames.PAYLOAD
    ]
    if len(rows) < len(fields):
        rows.append((frames.PAYLOAD, "", "", meanings[frames.PAYLOAD]))
    if rows:
        yield table(("Field", "Type", "Default", "Meaning"), rows)
    for each in nested:
        if each not in described:
            described.append(each)
            yield from _structure(each, described)


def _enumeration(values: type[Enum]) -> Iterator[str]:
    yield from _heading(values)
    meanings = _meanings(values)
    if any(meanings.values()):
        yield table(("Value", "Meaning"), ((code(v.value), meanings[v.name]) for v in values))
    else:
        yield f"The values are {codes(each.value for each in values)}."


def _heading(kind: type) -> Iterator[str]:
    yield f"### {kind.__name__}"
    for definition in _definitions(kind)[:1]:
        yield from _paragraphs(definition.node)


def _definitions(kind: type) -> list[public.Definition]:
    """Return the source of a class, and then that of its bases in this project."""
    ours = (each for each in kind.__mro__ if each.__module__.startswith("hetertrain"))
    return list(filter(None, (public.find(each.__module__, each.__name__) for each in ours)))


def _meanings(kind: type) -> dict[str, str]:
    found = (each for source in reversed(_definitions(kind)) for each in source.attributes())
    return {name: _text(docstring) for name, _, docstring in found}


def _paragraphs(node: ast.Module | ast.ClassDef | ast.FunctionDef) -> Iterator[str]:
    return map(_text, (ast.get_docstring(node) or "").split("\n\n"))


def _text(docstring: str) -> str:
    """Write a docstring for a reader who knows MessagePack instead of Python."""
    return re.sub(r"\bNone\b", "nil", prose(docstring))


def _default(field: dataclasses.Field[Any]) -> str:
    value = field.default_factory() if callable(field.default_factory) else field.default
    if value is dataclasses.MISSING:
        return ""
    return code("nil" if value is None else json.dumps(value, default=bytes.hex))


def _type(hint: Any, nested: list[type]) -> str:
    """Write a type, by its alias if it has one, and add the structures in it to ``nested``."""
    alias = next((name for name, known in ALIASES.items() if hint == known), None)
    return alias or _spelt(hint, nested)


def _spelt(hint: Any, nested: list[type]) -> str:
    origin, arguments = typing.get_origin(hint), typing.get_args(hint)
    if origin is typing.Annotated:
        limits = [limit for field in arguments[1:] for limit in field.metadata]
        finite = "" if all(getattr(each, "allow_inf_nan", True) for each in limits) else "finite "
        return f"{finite}{_type(arguments[0], nested)} {', '.join(_limits(limits))}".strip()
    inner = [_type(argument, nested) for argument in arguments]
    if origin in (typing.Union, types.UnionType):
        return " or ".join(inner)
    if origin in (tuple, dict):
        return f"[{', '.join(inner)}]" if origin is tuple else f"{{{': '.join(inner)}}}"
    if isinstance(hint, type) and dataclasses.is_dataclass(hint):
        nested.append(hint)
    plain: dict[object, str] = {bytes: "bin", types.NoneType: "nil", ...: "…"}
    return plain.get(hint) or ("str" if issubclass(hint, StrEnum) else hint.__name__)


def _limits(limits: list[Any]) -> Iterator[str]:
    for key, sign in SIGNS.items():
        yield from (f"{sign} {_number(getattr(e, key))}" for e in limits if hasattr(e, key))
    yield from (f"matching {e.pattern}" for e in limits if getattr(e, "pattern", None))


def _number(number: float) -> str:
    size = abs(number)
    if isinstance(size, int) and size >= 1 << 20 and size.bit_count() == 1:
        return f"{'-' if number < 0 else ''}2^{size.bit_length() - 1}"
    return str(number)
