"""A model as named numpy arrays: its layout, what is wrong with arrays that do not fit it, and the
file that a job without a task begins with.

Float arrays are parameters, those that a pattern of ``buffers`` names are buffers (no optimiser
touches them), integer arrays are counters, and what a pattern of ``local`` names stays on its node.
Arrays are laid out by name, because a file does not keep their order.
"""

import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from hetertrain._metrics.conversion import to_numpy
from hetertrain_core.base.errors import LayoutError, SettingsError, TrainError
from hetertrain_core.learning.layout import Array, ParameterLayout, Role, check_patterns, matches

Arrays = Mapping[str, Array]
Tensors = Mapping[str, Any]
"""What users give: NumPy's arrays, or PyTorch's tensors on any device."""
LAYOUT_KEY = "hetertrain-layout"
"""In a file's metadata: the layout, as JSON."""
_PATTERNS_KEY = "hetertrain-patterns"
"""What release 9092b99 wrote in its place: the patterns of buffers and of local arrays."""
HEADLINE_KEY = "hetertrain-headline"
"""And what its task declares of the headline metric: name and direction, or null."""


def as_arrays(tensors: Tensors) -> dict[str, Array]:
    """Return a user's model as NumPy arrays.

    Raises:
        LayoutError: its arrays have no names.
    """
    if not hasattr(tensors, "keys"):
        raise LayoutError(
            f"arrays need names, and a {type(tensors).__name__} has none: give a dict, as "
            '{f"w{i}": array for i, array in enumerate(arrays)}'
        )
    return {name: np.asarray(to_numpy(tensors[name])) for name in tensors}


def layout_of_arrays(
    arrays: Arrays, buffers: Sequence[str] = (), local: Sequence[str] = ()
) -> ParameterLayout:
    """Return the layout of a model's arrays.

    Raises:
        LayoutError: an array is neither floating nor integer, or there is no parameter.
    """
    arrays = as_arrays(arrays)
    check_patterns("buffers", buffers, arrays)
    check_patterns("local", local, arrays)
    in_order = {name: arrays[name] for name in sorted(arrays)}
    parameters = {name for name in arrays if not matches(name, buffers)}
    layout = ParameterLayout.of(in_order, parameters, local)
    if not any(place.role is Role.PARAMETER and place.size for place in layout.places):
        raise LayoutError("no array is a parameter: there must be a float array that is not local")
    return layout


def check_arrays(layout: ParameterLayout, arrays: Arrays) -> None:
    """Compare arrays with a layout; their floats may be of any precision.

    Raises:
        LayoutError: an array is missing, is one too many, or has another shape or kind of number.
        TrainError: a number is not finite, as float32.
    """
    missing = [place.name for place in layout.places if place.name not in arrays]
    if missing:
        raise LayoutError(f"array {missing[0]!r} is missing: give all arrays of the model")
    surplus = sorted(arrays.keys() - {place.name for place in layout.places})
    if surplus:
        raise LayoutError(f"array {surplus[0]!r} is not one of the model's")
    for place in layout.places:
        array = np.asarray(arrays[place.name])
        if array.shape != place.shape:
            raise LayoutError(
                f"array {place.name!r} has shape {array.shape}, expected {place.shape}"
            )
        if place.role is not Role.LOCAL:
            _check_numbers(place.name, array, is_integer=place.role is Role.INTEGER)


def _check_numbers(name: str, array: Array, *, is_integer: bool) -> None:
    kinds, expected = ("iub", "integers") if is_integer else ("f", "floats")
    if array.dtype.kind not in kinds:
        raise LayoutError(f"array {name!r} has dtype {array.dtype}, expected {expected}")
    if not is_integer:
        # A number that float32 cannot hold becomes infinite on its way.
        with np.errstate(over="ignore"):
            is_finite = np.isfinite(array.astype(np.float32, copy=False)).all()
        if not is_finite:
            raise TrainError(
                f"array {name!r} has a number that is not finite: lower the learning rate, or "
                "check the data; a mask that never changes may be named in 'local'"
            )


def save_initial(
    arrays: Tensors, path: Path | str, *, buffers: Sequence[str] = (), local: Sequence[str] = ()
) -> None:
    """Write the initial model for a job whose nodes run their own training loops.

    Args:
        arrays: the model by name, as NumPy arrays or as PyTorch tensors on any device. Their values
            become version 0.
        path: the safetensors file to write.
        buffers: name patterns of arrays that are not trained by gradients. Every node must pass the
            same patterns to ``join``.
        local: name patterns of arrays that never leave a node. Every node must pass the same
            patterns to ``join``.

    Raises:
        LayoutError: the arrays have no names, hold neither floats nor integers, or include no
            trainable parameter.
        SettingsError: the library safetensors is not installed.
        TrainError: an array that is not ``local`` contains NaN or infinity.

    Example::

        import numpy as np
        from hetertrain import save_initial

        save_initial({"w": np.zeros(3)}, "initial.safetensors")
    """
    arrays = as_arrays(arrays)
    layout = layout_of_arrays(arrays, buffers, local)
    check_arrays(layout, arrays)
    write_initial(path, layout, arrays)


def write_initial(
    path: Path | str,
    layout: ParameterLayout,
    arrays: Arrays,
    metadata: Mapping[str, str] | None = None,
) -> None:
    """Write a model that is known to be one, with its layout.

    Raises:
        SettingsError: the library safetensors is not installed.
    """
    try:
        from safetensors.numpy import save_file
    except ImportError as error:
        raise SettingsError("a model file needs safetensors: pip install safetensors") from error
    plain = {name: np.asarray(array, order="C") for name, array in arrays.items()}
    save_file(plain, path, {LAYOUT_KEY: json.dumps(layout.to_plain()), **(metadata or {})})
    _sort_metadata(path)


def _sort_metadata(path: Path | str) -> None:
    """Make equal models equal files: safetensors writes metadata in a random order, and a job
    knows its initial model by the file's digest.
    """
    with Path(path).open("r+b") as file:
        num_bytes = int.from_bytes(file.read(8), "little")
        header = json.loads(file.read(num_bytes))
        header["__metadata__"] = dict(sorted(header["__metadata__"].items()))
        text = json.dumps(header, ensure_ascii=False, separators=(",", ":")).encode()
        assert len(text) <= num_bytes, "only the order has changed"
        file.seek(8)
        file.write(text.ljust(num_bytes))


def load_initial(path: Path) -> tuple[dict[str, Array], ParameterLayout]:
    """Read a model file and its layout; of a file without one, all floats are parameters.

    Raises:
        LayoutError, TrainError: what is in it is not a model's.
        SettingsError: it cannot be read.
    """
    from safetensors import SafetensorError, safe_open

    try:
        with safe_open(path, framework="numpy") as file:
            metadata = file.metadata() or {}
            arrays = {name: file.get_tensor(name) for name in file.keys()}  # noqa: SIM118  # no dict
        plain = json.loads(metadata.get(LAYOUT_KEY, "null"))
        patterns = dict(json.loads(metadata.get(_PATTERNS_KEY, "{}")))
        buffers, local = ([*map(str, patterns.get(key, ()))] for key in ("buffers", "local"))
    except (OSError, SafetensorError, ValueError, TypeError) as error:
        raise SettingsError(f"cannot read the initial model {path}: {error}") from error
    if plain is None:
        layout = layout_of_arrays(arrays, buffers, local)
        check_arrays(layout, arrays)
        return arrays, layout
    layout = ParameterLayout.from_plain(plain, arrays)
    layout.flatten(arrays)  # All are there, and of the right shapes.
    name = layout.not_finite(arrays)
    if name is not None:
        raise TrainError(f"array {name!r} has a number that is not finite")
    return arrays, layout
