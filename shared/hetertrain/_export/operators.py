"""Translates the operators whose usual ONNX form overflows, or is wrong at zero."""

import math
from collections.abc import Callable
from typing import Any

import torch
from onnxscript import opset18

_op: Any = opset18
"""The opset of the exporter's own translations, which it converts together with these."""


def _like(number: float, tensor: Any) -> Any:
    return _op.CastLike(number, tensor)


def _log_one_plus_exp(x: Any) -> Any:
    """For x up to 0, which cannot overflow. onnxruntime has no Softplus for float64."""
    return _op.Log(_op.Add(_op.Exp(x), _like(1.0, x)))


def _log_sigmoid(x: Any) -> Any:
    """The usual log(sigmoid(x)) loses its digits below -10, and is infinite below -18."""
    return _op.Sub(_op.Min(x, _like(0.0, x)), _log_one_plus_exp(_op.Neg(_op.Abs(x))))


def _log_add_exp(x: Any, y: Any) -> Any:
    """The usual log(exp(x) + exp(y)) overflows above 88."""
    # The difference of two equal infinities would be NaN.
    distance = _op.Where(_op.Equal(x, y), _like(0.0, x), _op.Abs(_op.Sub(x, y)))
    return _op.Add(_op.Max(x, y), _log_one_plus_exp(_op.Neg(distance)))


def _log_add_exp2(x: Any, y: Any) -> Any:
    factor = _like(math.log(2), x)
    return _op.Div(_log_add_exp(_op.Mul(x, factor), _op.Mul(y, factor)), factor)


def _has_minus_sign(x: Any) -> Any:
    """Only its reciprocal tells -0.0 from 0.0."""
    return _op.Less(_op.Add(x, _op.Reciprocal(x)), _like(0.0, x))


def _atan2(y: Any, x: Any) -> Any:
    """The usual form gives -π instead of π where y is 0 and x is negative."""
    zero = _like(0.0, x)
    angle = _op.Where(_op.Equal(y, zero), zero, _op.Atan(_op.Div(y, x)))
    half_turn = _op.Where(_has_minus_sign(y), _like(-math.pi, x), _like(math.pi, x))
    return _op.Where(_has_minus_sign(x), _op.Add(angle, half_turn), angle)


TRANSLATIONS: dict[Callable[..., Any], Callable[..., Any]] = {
    torch.ops.aten.atan2.default: _atan2,
    torch.ops.aten.log_sigmoid.default: _log_sigmoid,
    torch.ops.aten.logaddexp.default: _log_add_exp,
    torch.ops.aten.logaddexp2.default: _log_add_exp2,
}
