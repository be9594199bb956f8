"""The documented surface of whichever release Python imports, and what breaks a user of it.

A surface is a tree of names: the Python reference, commands, settings and routes. A later release
may add names but lose none, and may mark as ``REQUIRED`` nothing that a program of the earlier one
could omit. Run as a program, this prints the surface as JSON.
"""

from __future__ import annotations

import argparse
import inspect
import json
import re
import sys
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock, patch

Tree = dict[str, "Tree"]
REQUIRED = "(required)"
MADE_BY_US = """
    Checkpoint ClassCorrection Correction Finding Frames Log Outcome Released Row Session Shadow
    Signal Skipped Status Table TargetWindows Trip Trips Windows
"""
"""Users get these classes, and never construct them."""
PROTOCOLS = {".__enter__", ".__iter__"}


def breaks(old: Tree, new: Tree, path: str = "") -> Iterator[str]:
    """Yield a line for each change that a program written for ``old`` can fail on."""
    for name in sorted((old.keys() | new.keys()) - {REQUIRED}):
        if name not in new:
            yield f"removed: {path}{name}"
            continue
        if REQUIRED in new[name] and REQUIRED not in old.get(name, {}):
            yield f"required: {path}{name}"
        if name in old:
            yield from breaks(old[name], new[name], f"{path}{name} ")


def surface() -> Tree:
    return {**exports(), **commands(), **settings(), **routes()}


def required(is_required: bool) -> Tree:
    return {REQUIRED: {}} if is_required else {}


def exports() -> Tree:
    tree: Tree = {}
    for module, name, text in documented():
        value, key = getattr(import_module(module), name), f"{module}.{name}"
        tree[key] = (
            {} if name in MADE_BY_US.split() or module == "hetertrain.errors" else parameters(value)
        )
        if inspect.isclass(value):
            shown = {f".{word}" for word in re.findall(r"[`.](\w+)", text)} | PROTOCOLS
            tree[key] |= {name: each for name, each in members(value).items() if name in shown}
    return tree


def documented() -> Iterator[tuple[str, str, str]]:
    """Yield the module, the name and the text of each entry in the release's Python reference."""
    reference = Path(import_module("hetertrain").__path__[0]).parents[1] / "docs/reference"
    _, *parts = re.split(r"(?m)^## `(.+)`$", (reference / "python.md").read_text("utf-8"))
    for name, text in zip(parts[::2], parts[1::2], strict=True):
        if name.startswith("hetertrain."):
            yield from ((name, each, text) for each in import_module(name).__all__)
        else:
            yield "hetertrain", name, text
            if name == "Row":  # Stored packages import it from there.
                yield "hetertrain.tables", name, text
    errors = (reference / "errors.md").read_text("utf-8")
    for name in sorted(set(re.findall(r"`([A-Z]\w+Error)`", errors))):
        if hasattr(import_module("hetertrain.errors"), name):
            yield "hetertrain.errors", name, ""


def members(owner: type) -> Tree:
    ours = [each for each in owner.__mro__ if each.__module__.startswith("hetertrain")]
    names = {name for each in ours for name in (*vars(each), *inspect.get_annotations(each))}
    abstract = getattr(owner, "__abstractmethods__", ())
    return {
        f".{name}": parameters(getattr(owner, name, None)) | required(name in abstract)
        for name in names
        if not name.startswith("_") or f".{name}" in PROTOCOLS
    }


def parameters(function: Any) -> Tree:
    try:
        signature = inspect.signature(function)
    except TypeError, ValueError:
        return {}  # An attribute, or a constructor that Python provides.
    tree: Tree = {}
    for position, each in enumerate(signature.parameters.values()):
        if each.kind in (each.VAR_POSITIONAL, each.VAR_KEYWORD):
            tree["*" if each.kind is each.VAR_POSITIONAL else "**"] = {}
            continue
        tree[each.name] = required(each.default is each.empty)
        if each.kind is not each.KEYWORD_ONLY:
            tree[each.name][f"at {position}"] = {}
    return tree


def commands() -> Tree:
    from hetertrain import _cli

    # Completion is the one command for which the parser gets the flags of all.
    with patch.object(argparse.ArgumentParser, "parse_args", lambda parser, _words: parser):
        parser = _cli._parse(["completion"], _cli.installed_commands())
    shown = {*_cli.installed_commands(), "config", "completion", "--version"}
    tree = arguments(parser)
    for name in shown - tree.keys():
        group, word = name.split()
        tree[name] = tree[group].pop(word)
    return {f"hetertrain {name}": tree[name] for name in sorted(shown)}


def arguments(parser: argparse.ArgumentParser) -> Tree:
    tree: Tree = {}
    positionals = [action for action in parser._actions if not action.option_strings]
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            tree |= {name: arguments(inner) for name, inner in action.choices.items()}
            continue
        if action.help == argparse.SUPPRESS:
            continue
        facts = required(action.required and action.nargs != "*")
        facts |= {f"={choice}": {} for choice in action.choices or ()}
        names = action.option_strings or [f"argument {positionals.index(action)}"]
        tree |= dict.fromkeys(names, facts)
    return tree


def settings() -> Tree:
    from hetertrain._cli import installed_commands

    tree: Tree = {}
    for name, command in installed_commands().items():
        if command.settings is not None:
            model = command.settings()
            schema = model.model_json_schema()
            tree[f"[{model.section}] of {name}"] = shape(schema, schema.get("$defs", {}), True)
    return tree


def routes() -> Tree:
    from hetertrain_cloud.control.api.app import build_app

    api = build_app(MagicMock()).openapi()
    named = api["components"]["schemas"]
    tree: Tree = {}
    for path, operations in api["paths"].items():
        # No client sees what a path's parameters are called.
        address = "/".join("*" if "{" in level else level for level in path.split("/"))
        for method, operation in operations.items():
            route = tree[f"{method.upper()} {address}"] = {}
            for each in operation.get("parameters", ()):
                if each["in"] == "query":
                    facts = shape(each["schema"], named, True) | required(each["required"])
                    route[f"?{each['name']}"] = facts
            if body := operation.get("requestBody"):
                route["request"] = content(body, named, True) | required(body.get("required"))
            for status, answer in operation["responses"].items():
                if status.startswith("2"):
                    route[status] = content(answer, named, False)
    return tree


def content(body: dict[str, Any], named: dict[str, Any], is_input: bool) -> Tree:
    media = dict(body.get("content", {}))
    schema = media.pop("application/json", {}).get("schema", {})
    return shape(schema, named, is_input) | {name: {} for name in media}


def shape(schema: dict[str, Any], named: dict[str, Any], is_input: bool) -> Tree:
    """Return the fields and types of a JSON schema; of an input also its choices and needs."""
    if "$ref" in schema:
        name = schema["$ref"].rpartition("/")[2]
        return shape(named[name], named | {name: {}}, is_input)  # A schema may contain itself.
    tree: Tree = {}
    if "type" in schema and (is_input or schema["type"] != "null"):
        tree[f":{schema['type']}"] = {}
    if is_input:
        tree |= {f"={choice}": {} for choice in schema.get("enum", ())}
    variants = [each for key in ("anyOf", "oneOf", "allOf") for each in schema.get(key, ())]
    for inner in (*variants, schema.get("items"), schema.get("additionalProperties")):
        if isinstance(inner, dict):
            tree |= shape(inner, named, is_input)
    for name, inner in schema.get("properties", {}).items():
        is_required = is_input and name in schema.get("required", ())
        tree[name] = shape(inner, named, is_input) | required(is_required)
    return tree


if __name__ == "__main__":
    lines = (
        f"{json.dumps(name)}:{json.dumps(tree, sort_keys=True, separators=(',', ':'))}"
        for name, tree in sorted(surface().items())
    )
    sys.stdout.write("{\n" + ",\n".join(lines) + "\n}\n")
