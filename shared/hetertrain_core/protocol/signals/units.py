"""Converts between the units in which loggers state the same quantity."""

import math
import re
import unicodedata
from functools import lru_cache

from hetertrain_core.base.errors import SignalError

_DEGREE, _POUND = math.pi / 180, 0.45359237
_QUANTITIES: tuple[dict[str, float], ...] = (
    {"m/s": 1, "cm/s": 1e-2, "mm/s": 1e-3, "km/h": 1 / 3.6, "mi/h": 0.44704, "ft/s": 0.3048}
    | {"kn": 1852 / 3600, "ft/min": 0.3048 / 60},
    {"m/s2": 1, "g": 9.80665, "G": 9.80665, "mg": 9.80665e-3, "ft/s2": 0.3048},
    {"m": 1, "mm": 1e-3, "cm": 1e-2, "km": 1e3, "mi": 1609.344, "ft": 0.3048, "in": 0.0254}
    | {"yd": 0.9144, "nmi": 1852},
    {"s": 1, "ms": 1e-3, "us": 1e-6, "ns": 1e-9, "min": 60, "h": 3600},
    {"rad": 1, "deg": _DEGREE},
    {"rad/s": 1, "deg/s": _DEGREE, "rpm": math.tau / 60, "rev/s": math.tau, "rps": math.tau},
    {"Pa": 1, "hPa": 100, "mbar": 100, "kPa": 1e3, "bar": 1e5, "MPa": 1e6, "psi": 6894.757}
    | {"inHg": 3386.389, "mmHg": 133.3224, "inH2O": 249.0889, "atm": 101_325},
    {"K": 1, "degC": 1, "C": 1, "degF": 5 / 9, "F": 5 / 9},
    {"V": 1, "mV": 1e-3, "uV": 1e-6, "kV": 1e3},
    {"A": 1, "mA": 1e-3, "uA": 1e-6, "kA": 1e3},
    {"Ah": 1, "mAh": 1e-3},
    {"W": 1, "mW": 1e-3, "kW": 1e3, "MW": 1e6, "hp": 745.69987, "PS": 735.49875},
    {
        "Wh": 1,
        "kWh": 1e3,
        "MWh": 1e6,
        "J": 1 / 3600,
        "Ws": 1 / 3600,
        "kJ": 1 / 3.6,
        "MJ": 1e3 / 3.6,
    },
    {"N": 1, "kN": 1e3, "lbf": 4.448222},
    {"Nm": 1, "kNm": 1e3, "lbft": 1.3558179},
    {"kg": 1, "g": 1e-3, "mg": 1e-6, "t": 1e3, "lb": _POUND},
    {"g/s": 1, "kg/s": 1e3, "kg/h": 1 / 3.6, "lb/min": _POUND * 1e3 / 60},
    {"l": 1, "ml": 1e-3, "m3": 1e3},
    {"l/h": 1, "l/min": 60, "l/s": 3600, "ml/min": 0.06, "ml/s": 3.6},
    {"Hz": 1, "kHz": 1e3},
    {"Wh/km": 1, "Wh/mi": 1 / 1.609344},
    {"%": 1},
)
"""Gallons are left out, because they differ between countries."""
_ZEROS = dict.fromkeys(("degC", "C"), 273.15) | dict.fromkeys(("degF", "F"), 459.67 * 5 / 9)
_SPELLINGS = {
    "km/h": "kph|kmh|kmph",
    "mi/h": "mph",
    "m/s": "m/s|mps|ms-1",
    "m/s2": "m/s2|m/s/s|m/ss|mps2|ms-2",
    "cm/s": "cmps",
    "mm/s": "mmps",
    "ft/s": "ft?ps",
    "ft/s2": "ft?ps2",
    "ft/min": "ft?pm",
    "kn": "knots?|kts?",
    "m": "meters?|metres?|м",
    "mm": "millimet(er|re)s?",
    "km": "km|kilomet(er|re)s?|км",
    "mi": "miles?",
    "ft": "feet|foot",
    "in": "inch(es)?",
    "s": "secs?|seconds?",
    "s2": "sec2|second(2|squared)",
    "ms": "msec|millis|milliseconds?",
    "min": "mins?|minutes?|мин",
    "h": "hrs?|hours?|ч",
    "rad": "rad|radians?",
    "deg": "deg|degrees?",
    "deg/s": "dps|degps",
    "rad/s": "radps",
    "psi": "psi[ag]",
    "hp": "bhp",
    "t": "tonnes?",
    "us": "usec|microseconds?",
    "cm": "centimet(er|re)s?",
    "mA": "milliamp(ere)?s?",
    "rpm": "rpm|min-1|(1|u|r|revs?|revolutions|tr|об)?/min|upm",  # noqa: RUF001
    "degC": "(deg|degrees?|grad|o)c|(deg|degrees?)?celsius",
    "degF": "(deg|degrees?|o)f|(deg|degrees?)?fahrenheit",
    "K": "kelvin|degk",
    "Pa": "(?-i:pa)|pascals?",
    "mbar": "mbar|millibars?",
    "kPa": "kilopascals?",
    "V": "v|vdc|volts?",
    "mV": "(?-i:mv)|millivolts?",
    "A": "amps?|amperes?",
    "W": "w|watts?",
    "kW": "kilowatts?",
    "J": "joules?",
    "Nm": "n-m|newton-?met(er|re)s?",
    "lbft": "lbf?-?ft|ft-?lb[fs]?",
    "g/s": "grams?/s",
    "lb": "lbs",
    "l": "l|liters?|litres?",
    "l/h": "lph",
    "l/min": "lpm",
    "ml": "cc|cm3|(?-i:mL)",
    "%": "percent|pct",
}
"""Patterns for each unit's other names, in any case."""
_CASELESS = ("km/h", "kPa", "hPa", "bar", "psi", "inHg", "kW", "Wh", "kWh", "Ah", "hp", "kg", "Hz")
"""Case distinguishes other units, such as mW from MW, and nm from Nm."""
_CHARACTERS = str.maketrans("\N{GREEK SMALL LETTER MU}\N{MINUS SIGN}", "u-", "^ _*·⋅•.")


def conversion(name: str, unit: str, target: str) -> tuple[float, float]:
    """Return the factor and the offset that turn a signal's values into the unit ``target``.
    A missing unit is taken to be the other one.

    Raises:
        SignalError: the units are unknown, or of different quantities.
    """
    if unit == target or not unit.strip() or not target.strip():
        return 1.0, 0.0
    if (given := _standard(unit)) == (wanted := _standard(target)):
        return 1.0, 0.0
    for factors in _QUANTITIES:
        if given in factors and wanted in factors:
            offset = _ZEROS.get(given, 0.0) - _ZEROS.get(wanted, 0.0)
            return factors[given] / factors[wanted], offset / factors[wanted]
    raise SignalError(f"{name!r} is in {unit!r}, which cannot be converted to {target!r}")


def is_unit(text: str) -> bool:
    """Tell whether a text is a unit that can be converted."""
    return bool(text) and any(_standard(text) in factors for factors in _QUANTITIES)


def standard_unit(text: str) -> str:
    """Return a unit that can be converted in its standard spelling, and any other text as it is."""
    return _standard(text) if is_unit(text) else text


def units_like(unit: str) -> list[str]:
    """Return the standard spellings of all units that a unit can be converted to."""
    return [each for factors in _QUANTITIES if _standard(unit) in factors for each in factors]


def joint_unit(own: str, other: str) -> str:
    """Return the unit of a signal whose heading has ``own``, and for which a cell has ``other``.

    Two units that contradict each other give a text such as ``km/h or mph``, which no conversion
    accepts. A heading's brackets may hold something else, as in ``Speed (GPS)`` or ``Speed (min)``.
    """
    is_rival = _standard(other) in units_like(own)
    return f"{own} or {other}" if is_rival and not is_same_unit(own, other) else other or own


def is_same_unit(one: str, other: str) -> bool:
    """Tell whether values in one unit need no conversion to the other."""
    try:
        return conversion("", one, other) == (1, 0)
    except SignalError:
        return False


def is_respelt(one: str, other: str) -> bool:
    """Tell whether two declared units are the same. A missing unit equals only a missing one."""
    return bool(one.strip()) == bool(other.strip()) and is_same_unit(one, other)


@lru_cache(maxsize=1024)
def _standard(unit: str) -> str:
    """Return a unit as ``_QUANTITIES`` spells it. An Â is left by UTF-8 read as Windows-1252."""
    text = unicodedata.normalize("NFKC", re.sub("[º˚]", "°", unit.replace("Â", "")))
    text = re.sub(r"(?<=\d)\.", ",", re.sub("[ _][Pp]er[ _]", "/", text))
    text = re.sub(r"(?<=\S)[ *·⋅.](s|h|min)\^?[-\N{MINUS SIGN}](?:1|(2))$", r"/\1\2", text)
    parts = text.replace("°", "deg").translate(_CHARACTERS).split("/")
    return _respelled("/".join(map(_respelled, parts)))


def _respelled(text: str) -> str:
    for unit, pattern in (*_SPELLINGS.items(), *zip(_CASELESS, _CASELESS, strict=True)):
        if re.fullmatch(pattern, text, re.IGNORECASE):
            return unit
    return text
