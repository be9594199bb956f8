"""Reports the fits of scikit-learn, pandas, NumPy, PyTorch and plain Python to a ``FitWatch``.

Scaling by hand shows in a call of ``std`` or ``max``, whose input gives the whole scaler.
An altered result keeps the order and the grouping of values, so that rows stay where they were:
numbers and divisors are doubled, codes are raised by one, and dummy columns change places.
"""

import builtins
import sys
from collections.abc import Callable, Iterator, KeysView
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from copy import deepcopy
from functools import partial, wraps
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType
from typing import Any

import numpy as np
import torch
from torch.overrides import TorchFunctionMode

from hetertrain._task.failures import code_of
from hetertrain_lab.trial.fits.differences import DataFit
from hetertrain_lab.trial.fits.watch import FitPlace, FitWatch, is_installed

SAMPLE_ROWS, VALUES_MAX, CLASSES_MAX = 256, 1 << 20, 1 << 16
_METHODS = frozenset(("fit", "fit_transform", "partial_fit", "transform"))
_COMPOSITES = frozenset(("transformers", "transformer_list"))
"""The parts of a ``ColumnTransformer`` or a ``FeatureUnion`` are watched one by one."""
_DISTINCT = (set, frozenset, dict, KeysView)
_current: ContextVar[FitWatch | None] = ContextVar("watch", default=None)
"""A module that is imported during a watch may keep a wrapper, which then only passes calls on."""

Handler = Callable[[FitWatch, FitPlace, Any, tuple[Any, ...], dict[str, Any]], Any]
"""Gets a call's result and arguments, and returns the result for the caller."""


@contextmanager
def watching(watch: FitWatch) -> Iterator[None]:
    """Watch scikit-learn, pandas and NumPy within the block, even if it imports them."""
    with ExitStack() as undo:
        undo.callback(_current.reset, _current.set(watch))
        patches = {
            "sklearn.base": _patch_sklearn,
            "sklearn.feature_extraction.text": _patch_vectorizers,
            "pandas": _patch_pandas,
            "numpy._core._methods": _patch_numpy,
            "numpy.lib._nanfunctions_impl": _patch_numpy,
        }
        for name in patches.keys() & sys.modules.keys():
            if sys.modules[name] is not None:
                patches.pop(name)(undo, sys.modules[name])
        _replace(undo, np, "unique", _watched(np.unique, "unique", _on_array_unique))
        _patch_sorted(undo, watch.package)
        finder = _AfterImport({name: partial(each, undo) for name, each in patches.items()})
        sys.meta_path.insert(0, finder)
        undo.callback(sys.meta_path.remove, finder)
        yield


class TensorStatistics(TorchFunctionMode):
    """Watches PyTorch too. Steps do not run in it, because their statistics are the model's."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Call a function of PyTorch."""
        name = getattr(func, "__name__", "")
        if name in ("std", "max", "amax") and not torch.compiler.is_compiling():
            func = _watched(func, name.removeprefix("a"), _on_statistic)
        elif name == "unique":
            func = _watched(func, name, _on_array_unique)
        return func(*args, **kwargs or {})


class _AfterImport(MetaPathFinder):
    """Patches a module as soon as it has been imported."""

    def __init__(self, patches: dict[str, Callable[[ModuleType], None]]) -> None:
        self._patches = patches

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path, target) if name in self._patches else None
        if spec is None or (loader := spec.loader) is None:
            return None

        def execute(module: ModuleType) -> None:
            del vars(loader)["exec_module"]
            loader.exec_module(module)
            if self in sys.meta_path:
                self._patches[name](module)

        vars(loader)["exec_module"] = execute
        return spec


def _replace(undo: ExitStack, owner: Any, name: str, value: object) -> None:
    if name in vars(owner):
        undo.callback(setattr, owner, name, vars(owner)[name])
    else:
        undo.callback(delattr, owner, name)
    setattr(owner, name, value)


def _watched(function: Any, name: str, handle: Handler, *, is_explicit: bool = False) -> Any:
    """Wrap a function, so that ``handle`` sees the calls that the user's own code makes."""

    @wraps(function)
    def call(*arguments: Any, **options: Any) -> Any:
        watch = _current.get()
        if watch is None or watch.is_busy or not (frame := watch.caller(is_direct=True)):
            return function(*arguments, **options)
        subject = str(_names(arguments[0])) if arguments else ""
        site = FitPlace(frame.f_code.co_filename, frame.f_lineno, name, subject, is_explicit)
        with watch.busy():
            return handle(watch, site, function(*arguments, **options), arguments, options)

    return call


def _patch_sorted(undo: ExitStack, package: str) -> None:
    """Watch how the task's own modules sort a set, a dict's keys or a ``Counter``."""
    plain = builtins.sorted  # A built-in task's package includes this module.
    watched, folder = _watched(plain, "sorted(set(…))", _on_unique), f"{code_of(package)}/"

    def own_sorted(values: Any, /, **options: Any) -> Any:
        is_fit = not torch.compiler.is_compiling() and isinstance(values, _DISTINCT)
        return (watched if is_fit else plain)(values, **options)

    for name, module in list(sys.modules.items()):
        own = getattr(module, "__dict__", {})
        is_beside = (file := str(own.get("__file__"))).startswith(folder) and not is_installed(file)
        if own and "sorted" not in own and (is_beside or name.partition(".")[0] == package):
            _replace(undo, module, "sorted", own_sorted)


def _patch_numpy(undo: ExitStack, methods: Any) -> None:
    """An array's methods cannot be replaced, but they look these functions up in each call."""
    for function, name in (("_var", "var"), ("nanvar", "var"), ("umr_maximum", "max")):
        if hasattr(methods, function):
            watched = _watched(getattr(methods, function), name, _on_statistic)
            _replace(undo, methods, function, watched)


def _patch_pandas(undo: ExitStack, pandas: Any) -> None:
    def patch(owner: Any, name: str, handle: Handler, *, is_explicit: bool = False) -> None:
        watched = _watched(getattr(owner, name), name, handle, is_explicit=is_explicit)
        _replace(undo, owner, name, watched)

    for owner in (pandas.Series, pandas.DataFrame):
        patch(owner, "std", _on_statistic)
        patch(owner, "max", _on_statistic)
    for owner in (pandas, pandas.Series):
        patch(owner, "factorize", _on_factorize, is_explicit=True)
    patch(pandas, "get_dummies", _on_dummies, is_explicit=True)
    patch(pandas.Series, "unique", _on_unique)
    for owner in (pandas.Categorical, pandas.Series.cat):
        codes = _watched(owner.codes.fget, "codes", _on_codes, is_explicit=True)
        _replace(undo, owner, "codes", property(codes))


def _patch_sklearn(undo: ExitStack, base: Any) -> None:
    _patch_estimators(undo, base.TransformerMixin)


def _patch_vectorizers(undo: ExitStack, text: Any) -> None:
    _patch_estimators(undo, text.CountVectorizer)


def _patch_estimators(undo: ExitStack, kind: type) -> None:
    """Wrap the methods as they are looked up, which reaches classes that are defined later."""

    def look_up(estimator: Any, name: str) -> Any:
        value = object.__getattribute__(estimator, name)
        if name not in _METHODS or not _COMPOSITES.isdisjoint(vars(estimator)):
            return value
        watch = _current.get()
        if watch is None or watch.is_busy:
            return value
        return wraps(value)(partial(_call_estimator, estimator, name, value))

    _replace(undo, kind, "__getattribute__", look_up)


def _call_estimator(
    estimator: Any, name: str, method: Any, /, *arguments: Any, **options: Any
) -> Any:
    if (watch := _current.get()) is None or watch.is_busy:
        return method(*arguments, **options)
    with watch.busy():
        result = method(*arguments, **options)
    given = arguments[0] if arguments else options.get("X", options.get("y"))
    _, site = watch.estimators.get(id(estimator), (None, None))
    if name != "transform" and (frame := watch.caller(is_direct=False)):
        if name == "partial_fit" and site is not None:
            watch.fits[site].pop()
        kind, subject = type(estimator).__name__, str(_names(given))
        site = FitPlace(frame.f_code.co_filename, frame.f_lineno, kind, subject)
        watch.estimators[id(estimator)] = estimator, site
        watch.record(site, partial(_fit_of, estimator, given))
        if site == watch.altered and isinstance(vars(estimator).get("scale_"), np.ndarray):
            estimator.scale_ = _scaled(estimator.scale_, watch, 4)  # A task may apply it by hand.
    if site is None or site != watch.altered or not name.endswith("transform"):
        return result
    if "classes_" in vars(estimator) and np.ndim(result) == 1:
        return _next_codes(result, len(estimator.classes_), watch)
    return _scaled(result, watch, 2)


def _fit_of(estimator: Any, given: Any) -> DataFit:
    own = vars(estimator)
    rows = given.shape[0] if hasattr(given, "shape") else len(given)
    classes: list[Any] = []
    if "encodings_" not in own:  # A target encoder gives numbers, which are compared as such.
        classes = [own["classes_"]] if "classes_" in own else own.get("categories_", [])
    if words := own.get("vocabulary_"):
        classes = [sorted(words, key=words.get)]
    if len(classes):
        return DataFit(rows=rows, names=_names(given), classes=list(map(_listed, classes)))
    return DataFit(
        rows=max(rows, int(np.min(own.get("n_samples_seen_", 0)))),
        names=_names(given),
        transform=deepcopy(estimator).transform,
        sample=deepcopy(getattr(given, "iloc", given)[:: -(-rows // SAMPLE_ROWS)]),
        uses_extremes=not own.keys().isdisjoint(("data_max_", "max_abs_")),
    )


def _on_factorize(
    watch: FitWatch, site: FitPlace, result: Any, arguments: Any, _options: Any
) -> Any:
    codes, classes = result
    _record_classes(watch, site, classes, _names(arguments[0]) if arguments else [])
    if site != watch.altered:
        return result
    # A task that translates the codes back into their classes notices nothing.
    order = np.roll(np.arange(len(classes)), int(watch.wraps_codes))
    return _next_codes(codes, len(classes), watch), classes[order]


def _on_codes(watch: FitWatch, site: FitPlace, result: Any, arguments: Any, _options: Any) -> Any:
    site = FitPlace(site.file, site.line, site.name, str(_names(result)))
    _record_classes(watch, site, classes := arguments[0].categories, [])
    return _next_codes(result, len(classes), watch) if site == watch.altered else result


def _on_dummies(watch: FitWatch, site: FitPlace, result: Any, arguments: Any, options: Any) -> Any:
    given = arguments[0] if arguments else options["data"]
    new = [name for name in result.columns if name not in getattr(given, "columns", ())]
    _record_classes(watch, site, new, [])
    if site != watch.altered:
        return result
    # A task that selects the columns by their names notices nothing.
    return result[[*result.columns[: -len(new)], *new[1:], new[0]]]


def _on_unique(watch: FitWatch, site: FitPlace, result: Any, arguments: Any, _options: Any) -> Any:
    """A task may number the values itself. A repeated first one raises each of its codes."""
    _record_classes(watch, site, result, _names(arguments[0]))
    if site != watch.altered:
        return result
    order = list(range(len(result)))
    first = min(order, key=result.__getitem__)
    order = order[-1:] + order[:-1] if watch.wraps_codes else [first, *order]
    return [result[each] for each in order] if isinstance(result, list) else result[order]


def _on_array_unique(
    watch: FitWatch, site: FitPlace, result: Any, arguments: Any, options: Any
) -> Any:
    """With ``return_inverse``, NumPy and PyTorch return the codes too."""
    if not isinstance(result, tuple):
        return _on_unique(watch, site, result, arguments, options)
    if not options.get("return_inverse") or options.get("return_index"):
        return result
    codes, classes = _on_factorize(watch, site, (result[1], result[0]), arguments, options)
    return (classes, codes, *result[2:])


def _record_classes(watch: FitWatch, site: FitPlace, classes: Any, names: list[object]) -> None:
    watch.record(site, lambda: DataFit(rows=0, names=names, classes=[_listed(classes)]))


def _on_statistic(
    watch: FitWatch, site: FitPlace, result: Any, arguments: Any, options: Any
) -> Any:
    """Record the scaler that a standard deviation or a maximum would be a part of."""
    values = result[0] if isinstance(result, tuple) else result
    watch.record(site, lambda: _scaler_of(site, values, arguments, options))
    if site != watch.altered:
        return result
    if site.name == "max":
        lows = _columns_of(values, arguments, options)[0].min(axis=0).reshape(np.shape(values))
        low = torch.as_tensor(lows).to(values) if torch.is_tensor(values) else lows[()]
        altered = _scaled(values - low, watch, 2, is_flat=True) + low
    else:
        altered = _scaled(values, watch, 4 if site.name == "var" else 2, is_flat=True)
    return type(result)((altered, result[1])) if isinstance(result, tuple) else altered


def _scaler_of(site: FitPlace, result: Any, arguments: Any, options: Any) -> DataFit:
    columns, rows = _columns_of(result, arguments, options)
    if site.name == "max":
        centre = np.nanmin(columns, axis=0)
        spread = np.nanmax(columns, axis=0) - centre
    else:
        centre, spread = np.nanmean(columns, axis=0), np.nanstd(columns, axis=0)
    return DataFit(
        rows=rows,
        names=list(result.index) if hasattr(result, "iloc") else _names(arguments[0]),
        transform=lambda values: (values - centre) / np.where(spread > 0, spread, 1.0),
        sample=columns[:: -(-len(columns) // SAMPLE_ROWS)].copy(),
        uses_extremes=site.name == "max",
    )


def _columns_of(result: Any, arguments: Any, options: Any) -> tuple[Any, int]:
    """Return a statistic's input with one column for each of its values, and the input's length.

    Raises:
        ValueError: the statistic is not one over the rows.
    """
    given, default = arguments[0], 0 if hasattr(arguments[0], "iloc") else None
    axis = arguments[1] if len(arguments) > 1 else options.get("axis", options.get("dim", default))
    is_whole = axis is None or isinstance(axis, bool)
    axes = [each % given.ndim for each in np.ravel(range(given.ndim) if is_whole else axis)]
    if 0 not in axes:
        raise ValueError("each row has its own statistic")
    rows = len(given)
    if hasattr(given, "columns") and hasattr(result, "index"):
        given = given[result.index]
    part = getattr(given, "iloc", given)[:: -(-int(np.prod(given.shape)) // VALUES_MAX)]
    values = np.asarray(part.detach().cpu().double() if torch.is_tensor(part) else part, np.float64)
    moved = np.moveaxis(values, axes, range(len(axes)))
    return moved.reshape(-1, int(np.prod(moved.shape[len(axes) :]))), rows


def _scaled(values: Any, watch: FitWatch, factor: int, *, is_flat: bool = False) -> Any:
    """Multiply the columns to alter. If ``is_flat``, each value stands for a column."""
    shape = np.shape(values)
    if watch.columns is None or not shape or hasattr(values, "toarray"):
        return values * factor
    shape = shape if is_flat or len(shape) == 1 else shape[1:]
    factors = np.ones(shape, np.int8)
    factors.flat[list(watch.columns)] = factor
    return values * (
        torch.as_tensor(factors).to(values.device) if torch.is_tensor(values) else factors
    )


def _next_codes(codes: Any, count: int, watch: FitWatch) -> Any:
    return (codes + 1) % count if watch.wraps_codes else codes + 1


def _listed(classes: Any) -> list[object]:
    return [
        each.item() if isinstance(each, np.generic | torch.Tensor) else each
        for each in classes[:CLASSES_MAX]
    ]


def _names(given: Any) -> list[object]:
    """Return the names of the columns of a frame or a series."""
    if not hasattr(given, "iloc"):
        return []
    return list(given.columns) if given.ndim == 2 else [given.name] * (given.name is not None)
