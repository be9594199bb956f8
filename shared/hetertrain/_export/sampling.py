"""Gives a model that samples and its ONNX file the same random values, for their comparison.

No seed does that, because PyTorch and onnxruntime have different generators. Instead, the n-th draw
of a call takes its values from a fixed table, in PyTorch and in a copy of the graph. Everything
around the draws, including their scale and their probabilities, is then compared as usual.
"""

from collections.abc import Callable, Sequence
from functools import cache
from pathlib import Path
from typing import Any

import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode

TABLE_LENGTH, DRAW_OFFSET = 4099, 977
"""Both are primes, so that neither the rows of a batch nor two draws repeat each other."""
_OPERATORS = ("RandomNormal", "RandomUniform", "Bernoulli", "Multinomial")


class FixedDraws(TorchDispatchMode):
    """Replaces PyTorch's random values within a block."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]  # torch leaves it untyped
        self.count = 0
        """The number of draws that were replaced."""

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Call an operator of PyTorch."""
        name, kwargs = func.overloadpacket.__name__, kwargs or {}
        names = (each.name for each in func._schema.arguments)
        given = dict(zip(names, args, strict=False)) | kwargs
        if (name := name.removesuffix("_like").rstrip("_")) not in _VALUES or (
            name == "multinomial" and given["num_samples"] != 1
        ):
            return func(*args, **kwargs)
        before, result = torch.get_rng_state(), func(*args, **kwargs)
        torch.set_rng_state(before)
        if func is torch.ops.aten.bernoulli.default:
            given["p"] = given["self"]
        shape = given["self"].shape if name == "multinomial" else result.shape
        places = (torch.arange(shape.numel()) + self.count * DRAW_OFFSET) % TABLE_LENGTH
        self.count += 1
        uniform, normal = (each[places].reshape(shape) for each in _tables())
        return result.copy_(_VALUES[name](uniform, normal, given))


_VALUES: dict[str, Callable[[Tensor, Tensor, dict[str, Any]], Tensor]] = {
    "rand": lambda u, _, __: u,
    "randn": lambda _, n, __: n,
    "uniform": lambda u, _, a: a.get("from", 0) + u * (a.get("to", 1) - a.get("from", 0)),
    "normal": lambda _, n, a: a.get("mean", 0) + n * a.get("std", 1),
    "exponential": lambda u, _, a: -(-u).log1p() / a.get("lambd", 1),
    "bernoulli": lambda u, _, a: u < a.get("p", 0.5),
    "multinomial": lambda _, n, a: (a["self"].log() + n).argmax(-1, keepdim=True),
}
"""By an operator's name, its result for uniform and normal values, and for its arguments."""


def with_fixed_draws[T](call: Callable[[], T]) -> tuple[T, int | None]:
    """Call a model, and if it samples, call it again with the fixed values.

    Returns:
        Its result, and the number of its draws, or None if one of them has no fixed values.
    """
    before = torch.get_rng_state()
    result = call()
    if torch.equal(before, after := torch.get_rng_state()):
        return result, 0
    with (draws := FixedDraws()):
        result = call()
    return result, draws.count if torch.equal(after, torch.get_rng_state()) else None


def graph_with_fixed_draws(path: Path) -> tuple[bytes, int]:
    """Return a file's graph with the fixed values, and the number of its draws.

    The graph is empty if the file has no draws, or cannot be parsed. It refers to the same
    external weights as the file.
    """
    import onnx_ir as ir

    try:
        model = ir.load(path)
    except Exception:  # It has onnxruntime's own format, or onnxruntime will say what is wrong.
        return b"", 0
    nodes = [each for each in model.graph.all_nodes() if _is_random(each)]
    for number, node in enumerate(nodes):
        _replace(node, tape := ir.tape.Tape(), _replacement(tape, node, number), f"draw/{number}")
    return (ir.to_proto(model).SerializeToString() if nodes else b""), len(nodes)


def keep_dropout(model: Any) -> None:
    """Write out a graph's dropout that is active in eval mode, which onnxruntime would remove."""
    import onnx_ir as ir

    nodes = [each for each in model.graph.all_nodes() if each.op_type == "Dropout"]
    for number, node in enumerate(nodes):
        x, ratio, mode = [*node.inputs, None, None][:3]
        is_active = None if mode is None else ir.convenience.get_const_tensor(mode)
        if is_active is not None and is_active.numpy():
            op = (tape := ir.tape.Tape()).op
            one = op("Constant", [], {"value_float": 1.0})
            share = op("Sub", [op("CastLike", [one, x]), op("CastLike", [ratio, x])])
            kept = op("Less", [op("RandomUniformLike", [x]), share])
            dropped = op("Div", [op("Mul", [x, op("CastLike", [kept, x])]), share])
            _replace(node, tape, [dropped, kept][: len(node.outputs)], f"dropout/{number}")


def _replace(node: Any, tape: Any, values: Sequence[Any], prefix: str) -> None:
    """Put the recorded operators, with the outputs ``values``, in a node's place."""
    from onnx_ir.convenience import replace_nodes_and_values

    for index, new in enumerate(tape.nodes):
        new.name = new.outputs[0].name = f"{prefix}/{index}"
    replace_nodes_and_values(node.graph, node, [node], tape.nodes, node.outputs, values)


def _is_random(node: Any) -> bool:
    is_several = node.attributes.get_int("sample_size", 1) > 1
    return node.op_type.removesuffix("Like") in _OPERATORS and not is_several


def _replacement(tape: Any, node: Any, number: int) -> Sequence[Any]:
    """Record the operators that give a random node's outputs from the fixed values."""
    import onnx_ir as ir

    def op(name: str, *inputs: Any, **attributes: Any) -> Any:
        return tape.op(name, inputs, attributes)

    def constant(value: Any) -> Any:
        return op("Constant", value=ir.tensor(torch.as_tensor(value).numpy()))

    kind, given, first = node.op_type, node.attributes, next(iter(node.inputs), None)
    uniform, normal = _tables()
    table = uniform
    if kind.startswith(("RandomNormal", "Multinomial")):
        table = given.get_float("mean", 0.0) + normal * given.get_float("scale", 1.0)
    elif kind.startswith("RandomUniform"):
        low = given.get_float("low", 0.0)
        table = low + uniform * (given.get_float("high", 1.0) - low)
    shape = op("Shape", first) if first else constant(torch.tensor(given.get_ints("shape")).long())
    count = op("ReduceProd", shape, keepdims=0)
    places = op("Mod", op("Range", constant(0), count, constant(1)), constant(TABLE_LENGTH))
    drawn = op("Reshape", op("Gather", constant(table.roll(-number * DRAW_OFFSET)), places), shape)
    drawn = op("CastLike", drawn, first) if first and not kind.startswith("Random") else drawn
    dtype = given.get_int("dtype", 0) or (ir.DataType.INT32 if kind == "Multinomial" else 0)
    if kind == "Multinomial":
        drawn = op("ArgMax", op("Add", first, drawn), axis=1)
    elif kind == "Bernoulli":
        drawn = op("Less", drawn, first)
    return [op("Cast", drawn, to=int(dtype)) if dtype else op("CastLike", drawn, first or drawn)]


@cache
def _tables() -> tuple[Tensor, Tensor]:
    """Return uniform values between 0 and 1, and normal ones."""
    generator = torch.Generator().manual_seed(0)
    uniform = (torch.randperm(TABLE_LENGTH, generator=generator) + 0.37) / TABLE_LENGTH
    return uniform, torch.randn(TABLE_LENGTH, generator=generator)
