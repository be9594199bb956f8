"""Recognises Lightning's classes without importing it, and drafts the task for a bare module."""

import ast
import inspect
import json
import re
import sys
from collections.abc import Iterable
from contextlib import suppress
from types import ModuleType
from typing import Any

from hetertrain._export.signatures import parameters_of
from hetertrain_core.base.errors import TaskError
from hetertrain_core.evaluation.names import direction_of

OPTIONS = (
    "accumulate_grad_batches",
    "check_val_every_n_epoch",
    "gradient_clip_algorithm",
    "gradient_clip_val",
    "limit_train_batches",
    "limit_val_batches",
    "max_epochs",
    "max_steps",
    "precision",
)
"""The arguments of Lightning's ``Trainer`` that a task supports."""
_PACKAGES = ("lightning.pytorch", "pytorch_lightning")
_LOGGED = re.compile(r"""(?:\.log\(\s*(?:name=)?|[{,]\s*(?=\S+\s*:))(f?)["']([^"'\n]+)["']""")
"""Matches the name in a call of ``log``, and a key of a dict, each after its prefix."""
_LOCATION = re.compile(r"(^|_)(path|file|filename|csv|dir|directory|root|folder)$")
_LENGTH = re.compile(r"trainer\.(estimated_stepping_batches|max_epochs)")
_DRAFT = """\
{module} is a LightningModule, and needs a task. Save this as {file} beside it, check the \
metric and the arguments, and use that file:

from hetertrain import LightningTask
from {source} import {names}


class {module}Task(LightningTask):
    headline_metric, headline_direction = "{metric}", "{direction}"{note}{options}

    def model(self{node}):
        return {model}
"""
DRAFT_MARK = "\nfrom hetertrain import LightningTask\n"
"""Identifies a draft in a message from another process."""
_DATA = "\n    def data(self, node):\n        return {}\n"
_INPUTS = "\n    def inputs(self):\n        return None  # an example batch, to release as ONNX\n"


class MissingTaskError(TaskError):
    """A file has a ``LightningModule`` but no task. The message has code, so its lines matter."""


def lightning_of(kind: object, base: str = "LightningModule") -> Any:
    """Return the Lightning package from whose class ``base`` a class derives, or else None."""
    for library in filter(None, map(sys.modules.get, _PACKAGES)):
        if isinstance(kind, type) and issubclass(kind, getattr(library, base)):
            return library
    return None


def refuse_bare_module(source: ModuleType, candidates: Iterable[object]) -> None:
    """Raise a ``MissingTaskError`` with the task to write, if a candidate is a Lightning module."""
    if (module := _choose(source, candidates, "LightningModule")) is None:
        return
    data = _choose(source, vars(source).values(), "LightningDataModule")
    code, metric = _source_of(module), _metric_of(module)
    reads_data = data is None and "def train_dataloader" in code
    direction = direction_of(metric)
    note = "" if direction else '  # "min" or "max"' if metric else "  # as validation logs it"
    options = _options_of(source, code)
    text = _DRAFT.format(
        module=module.__name__,
        file="fleet_task.py" if source.__name__ == "task" else "task.py",
        source=source.__name__,
        names=", ".join(each.__name__ for each in (module, data) if each),
        metric=metric or "...",
        direction=direction or "...",
        note=note,
        options=f"\n    trainer_options = {json.dumps(options)}" if options else "",
        node=", node" * reads_data,
        model=_call(module, "node and {}" * reads_data, source),
    )
    if not reads_data:
        loaders = "..., ...  # training and validation DataLoaders, from node.data_directory"
        text += _DATA.format(_call(data, "{}", source) if data else loaders)
    text += _INPUTS * ("example_input_array" not in code)
    summary = f"{module.__name__} is a LightningModule, and needs a hetertrain.LightningTask"
    raise MissingTaskError(text.rstrip()).data_free(summary)


def _choose(source: ModuleType, candidates: Iterable[Any], base: str) -> type | None:
    """Return the last subclass, since bases come first. The file's own precede imported ones."""
    found = [each for each in candidates if lightning_of(each, base) and each.__name__ != base]
    found.sort(key=lambda each: each.__module__ == source.__name__)
    return found[-1] if found else None


def _source_of(value: Any) -> str:
    """Return the source of an object and of its bases, except Lightning's and PyTorch's."""
    texts = []
    for each in getattr(value, "__mro__", [value]):
        package = str(getattr(each, "__module__", "")).partition(".")[0]
        if package not in ("lightning", "lightning_fabric", "pytorch_lightning", "torch"):
            with suppress(OSError, TypeError):
                texts.append(inspect.getsource(each))
    return "\n".join(texts)


def _metric_of(module: Any) -> str:
    """Return the first name that validation seems to log, or "" if the source shows none."""
    code = _source_of(module.validation_step) + _source_of(module.on_validation_epoch_end)
    own = [name for is_format, name in _LOGGED.findall(code) if not is_format and ".log" in code]
    # Steps often share a helper, which gets the stage's name.
    stage = next(iter(re.findall(r"""["'](val\w*/?)["']""", code)), "{}")
    shared = [re.sub(r"\{\w+\}", stage, name) for _, name in _LOGGED.findall(_source_of(module))]
    named = [n for n in own + shared if re.search("val(?!ue)", n) and n != "interval"]
    return next((name for name in named + own if "{" not in name), "")


def _options_of(source: ModuleType, code: str) -> dict[str, object]:
    """Return the supported constants that the file gives its ``Trainer``, or a needed length."""
    calls = (each for each in ast.walk(ast.parse(_source_of(source))) if isinstance(each, ast.Call))
    options: dict[str, object] = {
        each.arg: each.value.value
        for call in calls
        if ast.unparse(call.func).rpartition(".")[2] == "Trainer"
        for each in call.keywords
        if each.arg in OPTIONS and isinstance(each.value, ast.Constant) and each.value.value
    }
    if not options.keys() & {"max_epochs", "max_steps"} and _LENGTH.search(code):
        options["max_epochs"] = 20
    return options


def _call(kind: type, template: str, source: ModuleType) -> str:
    """Write a constructor's call, with the data's path in ``template`` and ``...`` for gaps."""
    arguments = []
    for name, parameter in parameters_of(kind).items():
        is_variadic = parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD)
        if template and (location := _LOCATION.search(name)):
            used = re.findall(rf"{kind.__name__}\((.*)", _source_of(source))
            used += [repr(parameter.default)] * (parameter.default is not parameter.empty)
            files = re.findall(r"""([\w-]+\.\w+)["']""", " ".join(used))
            is_file = location[2] in ("path", "file", "filename", "csv")
            path = "node.data_directory" + f' / "{[*files, "..."][0]}"' * is_file
            if isinstance(parameter.default, str) or parameter.annotation in (str, "str"):
                path = f"str({path})"
            arguments.append(f"{name}={template.format(path)}")
        elif parameter.default is parameter.empty and not is_variadic:
            arguments.append(f"{name}=...")
    return f"{kind.__name__}({', '.join(arguments)})"
