"""Judges the files that a task's ``export`` has left, against the model that was evaluated.

The default export verifies what it writes, but a task's own may give it another model, change its
files afterwards, or write others. Only what lies in the folder at the end counts. The judgement
needs no data, so the cloud can make it. A file that it leaves in doubt is measured on data before
its release is signed (``_sandbox.file_measuring``).
"""

import re
from collections.abc import Iterator, Sequence
from copy import deepcopy
from dataclasses import dataclass, field, replace
from hashlib import sha256
from math import isnan
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file
from torch import nn

from hetertrain._export import ABSOLUTE, GRAPH, GRAPHS, HALVED, QUANTISED, RELATIVE, TENSORS
from hetertrain._export.check import has_ties, reason_of, run_model, verify, without_fast_path
from hetertrain._export.conditions import beyond_conditions
from hetertrain._export.inputs import COMPILED, Example
from hetertrain._export.processor import on_processor
from hetertrain._export.shipped import Deviation, ShippedGraph, pair_outputs
from hetertrain._export.verification import ExportVerification, digest_of
from hetertrain_core.base.errors import TaskError

SHARE_MAX = 0.01
"""Of a verified file's ``Deviation``. A relative tolerance alone would accept large errors in an
output that varies little around a large value, such as a battery's voltage."""
OTHER_MODELS = re.compile(
    r"\.(axmodel|bin|ckpt|dlc|engine|gguf|h5|hef|keras|mlmodel|mnn|pb|plan|pt[2ehl]?|rknn|tflite"
    r"|torchscript|trt|ts)"
)
"""The suffixes of other formats. Any other file is taken to be auxiliary, such as a tokenizer,
unless it is called ``model``."""
_QUANTISING = (
    "Quantize",
    "Dequantize",
    "QLinear",
    "Integer",
    "NBits",
    "Bnb4",
    "QGemm",
    "QAttention",
)
"""Parts of the names of ONNX's and onnxruntime's operators for quantised values."""


_SELECTING = ("NonMaxSuppression", "NonZero", "TopK")


@dataclass(frozen=True, slots=True)
class ExportVerdict:
    """What is known of a release's files without any data."""

    doubts: dict[str, str] = field(default_factory=dict)
    """Why each model file that is not verified is not, by its name."""
    runtime: str = ""
    """What has verified all graphs, as "onnxruntime 1.20.1"; empty if any file is in doubt."""


def judge_files(
    folder: Path, model: nn.Module, inputs: Any, inner: ExportVerification
) -> ExportVerdict:
    """Compare each model file in a folder with a model.

    Args:
        folder: the folder that a task's own ``export`` has written.
        model: the released version, which that ``export`` has never seen, in eval mode.
        inputs: the result of the task's ``inputs``.
        inner: the verification that was applied during the export.

    Raises:
        ImportError: there is an ONNX file, and the ONNX libraries are missing.
    """
    model, files = in_float32(model), sorted(filter(Path.is_file, folder.iterdir()))
    graphs = [each for each in files if each.suffix.lower() in GRAPHS]
    weights = [each for each in files if each.suffix.lower() == TENSORS]
    graphs.sort(key=lambda each: each.name != GRAPH)
    with on_processor(model):
        doubts = {each.name: _graph_doubt(each, model, inputs, inner) for each in graphs}
    doubts |= {each.name: _weights_doubt(each, model) for each in weights}
    for each in _other_models(files, graphs, has_known=bool(doubts)):
        doubts.setdefault(each.name, "the cloud cannot run this format")
    doubts = {name: why for name, why in doubts.items() if why}
    return ExportVerdict(doubts, runtime_name() if graphs and not doubts else "")


def runtime_name() -> str:
    """Name the runtime that verifies graphs here. It must have been loaded before."""
    import onnxruntime

    return f"onnxruntime {onnxruntime.__version__}"


def in_float32(model: nn.Module) -> nn.Module:
    """Return a model without its compiler. One in bfloat16, which onnxruntime lacks, is copied."""
    model = getattr(model, COMPILED.rstrip("."), model)
    has_bfloat = any(each.dtype == torch.bfloat16 for each in model.parameters())
    return deepcopy(model).float() if has_bfloat else model


def rounding_of(path: Path, model: nn.Module) -> str:
    """Return ``QUANTISED`` or ``HALVED`` if a graph has less precision than a model, or else "".

    Generated inputs cannot clear such a graph: a predicted class, for example, may only change on
    real ones.
    """
    if (graph := _graph_of(path)) is None:
        return ""
    quantises = any(part in node.op_type for node in graph.all_nodes() for part in _QUANTISING)
    if quantises and not any("Quant" in type(each).__name__ for each in model.modules()):
        return QUANTISED
    is_half = any(str(each.dtype) == "FLOAT16" for each in graph.initializers.values())
    return HALVED * (is_half and all(each.dtype != torch.float16 for each in model.parameters()))


def selects(path: Path) -> bool:
    """Tell whether a graph selects or ranks, so that a small error can reorder its outputs."""
    graph = _graph_of(path)
    return graph is not None and any(node.op_type in _SELECTING for node in graph.all_nodes())


def _graph_of(path: Path) -> Any:
    """Parse a graph without its external weights. Return None for a file in onnxruntime's own
    format, and for a damaged one, whose doubt says why.
    """
    import onnx_ir as ir

    try:
        return ir.load(path).graph
    except Exception:  # protobuf has its own errors
        return None


def _graph_doubt(path: Path, model: nn.Module, inputs: Any, inner: ExportVerification) -> str:
    rounding = rounding_of(path, model)
    try:
        graph = ShippedGraph(path)
        example, deviation = graph.example(model, inputs), Deviation()
        pairs = _compare(graph, model, example, deviation)
        if rounding or deviation.share > SHARE_MAX:
            # Another order of a detector's objects would make any rounding look like a large error.
            is_telling = deviation.share > 0 and not (rounding and selects(path))
            raise TaskError(f"on generated inputs, {deviation}" * is_telling)
        # Without any outputs, even the same bytes may have been verified against another model.
        if digest_of(path) != inner.digest or isnan(deviation.share):
            return _verify(graph, _AsFile(model, example, graph, list(pairs.values())), inner)
    except ImportError:
        raise
    except Exception as error:  # the user's code may raise anything
        why = str(error) if isinstance(error, TaskError) else reason_of(error)
        return ", and ".join(filter(None, (rounding and f"it {rounding}", why)))
    return ""


def _compare(
    graph: ShippedGraph, model: nn.Module, example: Example, deviation: Deviation
) -> dict[str, int]:
    """Add the variations of an example to a deviation, and return how the outputs are paired."""
    pairs, rejection = None, ""
    for probe in example.variations():
        try:
            with without_fast_path():
                leaves = run_model(model, probe)
        except Exception as error:  # The model defines its domain.
            rejection = rejection or reason_of(error)
        else:
            found = graph.run(dict(zip(probe.names, probe.tensors, strict=True)))
            (own := Deviation()).add(found, leaves)
            is_tied = own.share > SHARE_MAX and has_ties(model, probe)
            pairs = pair_outputs(found, leaves) if is_tied else deviation.add(found, leaves)
    if pairs is None:
        raise TaskError(f"the model does not take the inputs {example} ({rejection})")
    return pairs


def _verify(graph: ShippedGraph, model: _AsFile, inner: ExportVerification) -> str:
    """Verify a file as the default export does, and return any doubt. A weakness that the default
    export's file had too is no change.
    """
    with (own := ExportVerification(refuses_extremes=not inner.warning)).applied():
        axes, tolerance = graph.free_axes, (RELATIVE, ABSOLUTE)
        beyond = beyond_conditions(model, model.example, axes)
        verify(model, model.example, graph.path, axes=axes, tolerance=tolerance, beyond=beyond)
    return own.doubt


class _AsFile(nn.Module):
    """A model with only a file's inputs and outputs, in the file's order."""

    def __init__(
        self, model: nn.Module, example: Example, graph: ShippedGraph, outputs: Sequence[int]
    ) -> None:
        super().__init__()
        self.model, self._whole, self._outputs = model, example, outputs
        self._places = graph.places(example.names)
        own = Example.of(self, [example.tensors[each] for each in self._places])
        self.example = replace(own, names=tuple(example.names[each] for each in self._places))

    def forward(self, *tensors: torch.Tensor) -> list[torch.Tensor]:
        given = dict(zip(self._places, tensors, strict=True))
        whole = (given.get(index, each) for index, each in enumerate(self._whole.tensors))
        leaves = run_model(self.model, replace(self._whole, tensors=tuple(whole)))
        return [leaves[index][1] for index in self._outputs]


def _weights_doubt(path: Path, model: nn.Module) -> str:
    """A file may leave tensors out, or rename them, as that of an adapter or a submodule does."""
    named = model.state_dict().items()
    own = {n.replace(COMPILED, ""): each for n, each in named if isinstance(each, torch.Tensor)}
    try:
        written = load_file(path)
    except Exception as error:  # safetensors and the system have their own errors
        return f"it cannot be read ({reason_of(error)})"
    is_renamed = bool(written.keys() - own.keys())
    known = {_digest(each) for each in own.values()} if is_renamed else set()
    for name, tensor in written.items():
        if (found := _digest(tensor)) not in known and (
            name not in own or found != _digest(own[name])
        ):
            return f"its tensor {name!r} is not the model's"
    return "" if written else "it has no tensors"


def _digest(tensor: torch.Tensor) -> bytes:
    """Identify a tensor by its values, which a conversion to a wider type does not change."""
    plain = tensor.dequantize() if tensor.is_quantized else tensor.detach().cpu()
    wide = plain if plain.is_complex() else plain.double()
    return sha256(wide.contiguous().numpy().tobytes()).digest()


def _other_models(
    files: Sequence[Path], graphs: Sequence[Path], *, has_known: bool
) -> Iterator[Path]:
    """Yield the files that may be models in formats which cannot be run here."""
    external = {name for each in graphs for name in _external_files(each)}
    for file in files:
        is_text = file.suffix.lower() in (".json", ".md", ".txt", ".yaml", ".yml", ".toml")
        is_model = OTHER_MODELS.fullmatch(file.suffix.lower()) or (
            file.stem == "model" and not is_text
        )
        if not has_known or (is_model and file.name not in external):
            yield file


def _external_files(path: Path) -> set[str]:
    values = () if (graph := _graph_of(path)) is None else graph.initializers.values()
    return {str(getattr(each.const_value, "location", "")) for each in values}
