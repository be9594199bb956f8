"""The page of the Python API: the public names with their signatures and docstrings."""

from __future__ import annotations

import ast
import re
import textwrap
from collections.abc import Iterator

from hetertrain_tools.reference import public
from hetertrain_tools.reference.markdown import code, codes, link, prose, table
from hetertrain_tools.reference.repeats import Repeats

INTRODUCTION = """# Python API

The names on this page and in the manual's examples are [public](compatibility.md#what-is-public).
All other names are internal and can change, even those without a leading underscore or in a
module's `__all__`.

Import these names from `hetertrain`, unless a section names another module. The
[error classes](errors.md#error-classes), such as `TaskError`, are in `hetertrain.errors`.
The guides show the API in use: [tasks](../how-to/task.md),
[your own training loop](../how-to/client.md), [strategies](../how-to/strategies.md),
[tables](../how-to/data.md#tables) and [releases](../how-to/rollout.md)."""
GUIDES = {
    "join": "client.md",
    "LightningTask": "lightning.md#write-the-task",
    "load_model": "task.md#load-the-result",
    "predictions": "inference.md#get-predictions",
    "read_columns": "data.md#tables",
    "read_frames": "data.md#camera-frames",
    "read_table": "data.md#tables",
    "read_trips": "data.md#logs",
    "runner": "inference.md#run-a-model-on-any-inputs",
    "SignalTask": "task.md#train-on-signals",
    "site.data_parallel": "sites.md#data-parallelism",
    "site.join": "sites.md#a-pipeline",
    "site.pipeline": "sites.md#a-pipeline",
    "Task": "task.md#a-complete-task",
}
"""By name, the guide whose example replaces that of the docstring."""


def page() -> Iterator[str]:
    """Yield the page's blocks."""
    yield INTRODUCTION
    definitions = public.definitions()
    names = sorted(definitions, key=str.lower)
    repeats = Repeats()
    for module in public.MODULES:
        prefix = module.partition(".")[2]
        own = [name for name in names if name.rpartition(".")[0] == prefix]
        if prefix:
            yield f"## {code(module)}"
            yield from _docstring(module, public.parse(module)[1], repeats)
        yield " · ".join(link(name) for name in own)
        for name in own:
            yield from _section(name, definitions[name], repeats)


def split_example(docstring: str) -> tuple[str, str]:
    """Return a docstring's text, and the code of the example at its end, which may be empty."""
    text, *example = re.split(r"\n\nExample::?\n+", docstring, maxsplit=1)
    return text, textwrap.dedent("".join(example))


def _section(name: str, definition: public.Definition, repeats: Repeats) -> Iterator[str]:
    source, _ = public.parse(definition.module)
    heading = "###" if "." in name else "##"
    yield f"{heading} {code(name)}"
    if isinstance(definition.node, ast.FunctionDef):
        yield _signature(definition.node, source)
    elif bases := [each for each in map(ast.unparse, definition.node.bases) if each != "ABC"]:
        yield f"Subclass of {codes(bases)}."
    yield from _docstring(name, definition.node, repeats)
    attributes = [
        (code(_declaration(attribute, node, source)), prose(text))
        for attribute, node, text in definition.attributes()
    ]
    properties = list(filter(_is_plain_property, definition.methods()))
    attributes += map(_property_row, properties)
    if attributes:
        yield table(("Attribute", "Description"), attributes)
    for each in (method for method in definition.methods() if method not in properties):
        yield f"{heading}# {code(f'{name}.{each.name}')}"
        overridden = _overridden(definition, each)
        yield f"Overrides {link(overridden)}." if overridden else _signature(each, source)
        yield from _docstring(f"{name}.{each.name}", each, repeats)


def _is_plain_property(method: ast.FunctionDef) -> bool:
    """Tell whether a method is a property whose docstring fits a table's cell."""
    is_property = "property" in map(ast.unparse, method.decorator_list)
    return is_property and ":\n" not in (ast.get_docstring(method) or "")


def _property_row(method: ast.FunctionDef) -> tuple[str, str]:
    annotation = f": {ast.unparse(method.returns)}" if method.returns else ""
    return code(method.name + annotation), prose(ast.get_docstring(method) or "")


def _overridden(owner: public.Definition, method: ast.FunctionDef) -> str:
    """Return the name of an exported base's method with the same signature, or an empty text."""
    for name in map(ast.unparse, getattr(owner.node, "bases", ())):
        base = public.exported().get(name)
        if base and _shape(method) in map(_shape, base.methods()):
            return f"{name}.{method.name}"
    return ""


def _shape(method: ast.FunctionDef) -> list[str]:
    return [method.name, *map(ast.unparse, filter(None, (method.args, method.returns)))]


def _declaration(name: str, node: public.Attribute, source: str) -> str | None:
    """Quote an attribute, without a value such as ``field(repr=False)``."""
    if not isinstance(node.value, ast.Call):
        return ast.get_source_segment(source, node)
    return f"{name}: {ast.unparse(node.annotation)}" if isinstance(node, ast.AnnAssign) else name


def _signature(node: ast.FunctionDef, source: str) -> str:
    """Quote the lines up to the docstring, without comments and the project's own decorators."""
    first = (node.decorator_list[0] if node.decorator_list else node).lineno
    lines = source.splitlines()[first - 1 : node.body[0].lineno - 1]
    text = re.sub(r"  # .*|@\w+\..*\n", "", "\n".join(line[node.col_offset :] for line in lines))
    return f"```python\n{text.removesuffix(':')}\n```"


def _docstring(
    section: str, node: ast.Module | ast.ClassDef | ast.FunctionDef, repeats: Repeats
) -> Iterator[str]:
    text, example = split_example(ast.get_docstring(node) or "")
    for paragraph in text.split("\n\n"):
        title, _, body = paragraph.partition(":\n")
        if title in ("Args", "Raises"):
            yield "**Arguments:**" if title == "Args" else "**Raises:**"
            _, *items = re.split(r"(?m)^    (\w+): ", body)
            rows = list(zip(items[::2], map(prose, items[1::2]), strict=True))
            referred = []
            if title == "Args":
                rows, earlier, repeated = repeats.split(section, rows)
                referred = [f"- {codes(repeated)}: as in {link(earlier)}."] if repeated else []
            yield "\n".join([*(f"- {code(name)}: {meaning}" for name, meaning in rows), *referred])
        else:
            yield f"**Returns:** {prose(body)}" if title == "Returns" else prose(paragraph)
    if section in GUIDES:
        yield f"[The guide](../how-to/{GUIDES[section]}) has an example."
    elif example:
        yield "**Example:**"
        # Docstrings have one blank line before a definition, and the formatter wants two.
        example = re.sub(r"\n\n(?=def |class )", "\n\n\n", example)
        yield f"```{'pycon' if example.startswith('>>>') else 'python'}\n{example}\n```"
