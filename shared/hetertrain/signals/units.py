"""Converts between the units in which loggers state the same quantity."""

from __future__ import annotations

import math

from hetertrain.errors import SignalError

_QUANTITIES: tuple[dict[str, float], ...] = (
    {"m/s": 1, "km/h": 1 / 3.6, "kph": 1 / 3.6, "kmh": 1 / 3.6, "mph": 0.44704},
    {"m/s2": 1, "m/s/s": 1},
    {"m": 1, "mm": 1e-3, "cm": 1e-2, "km": 1e3, "mi": 1609.344},
    {"s": 1, "sec": 1, "ms": 1e-3, "min": 60, "h": 3600},
    {"rad": 1, "deg": math.pi / 180, "degrees": math.pi / 180},
    {"rad/s": 1, "deg/s": math.pi / 180, "rpm": math.tau / 60, "1/min": math.tau / 60},
    {"Pa": 1, "hPa": 100, "mbar": 100, "kPa": 1e3, "bar": 1e5, "MPa": 1e6, "psi": 6894.757},
    {"K": 1, "degC": 1, "celsius": 1, "degF": 5 / 9},
    {"V": 1, "mV": 1e-3},
    {"A": 1, "mA": 1e-3},
    {"W": 1, "kW": 1e3},
    {"Wh": 1, "kWh": 1e3},
    {"%": 1, "percent": 1},
)
_ZEROS = {"degC": 273.15, "celsius": 273.15, "degF": 459.67 * 5 / 9}
_SPELLING = str.maketrans({"°": "deg", "²": "2", "^": None, " ": None})


def conversion(name: str, unit: str, target: str) -> tuple[float, float]:
    """Return the factor and the offset that turn a signal's values into the unit ``target``.
    A missing unit is taken to be the other one.

    Raises:
        SignalError: the units are unknown, or of different quantities.
    """
    given, wanted = unit.translate(_SPELLING), target.translate(_SPELLING)
    if given == wanted or not given or not wanted:
        return 1.0, 0.0
    for factors in _QUANTITIES:
        if given in factors and wanted in factors:
            offset = _ZEROS.get(given, 0.0) - _ZEROS.get(wanted, 0.0)
            return factors[given] / factors[wanted], offset / factors[wanted]
    raise SignalError(f"{name!r} is in {unit!r}, which cannot be converted to {target!r}")
