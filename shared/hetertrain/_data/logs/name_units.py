"""Reads the unit in a signal's name, as in ``Max CP mV``, ``speed_m_s`` or ``packTempF``.

Many units are also words or labels, such as ``F`` for front. Such an ending counts only if it is a
unit of the requested quantity, and if no other signal shows it to be a label, as ``Temp R`` does.
"""

import re
from collections.abc import Iterator
from functools import lru_cache
from itertools import product

from hetertrain._data.logs.log import Log, Signal
from hetertrain_core.base.errors import LogError, SignalError
from hetertrain_core.protocol.signals.units import is_same_unit, is_unit, standard_unit, units_like

_SEPARATORS = " _-.,:;*|/()[]{}<>?\N{REPLACEMENT CHARACTER}"
_SEPARATOR = f"[{re.escape(_SEPARATORS)}]"
_GAP = re.compile(f"{_SEPARATOR}+")
_JOINED = (
    r"(?i:(?=(?:k?mph|kph|kmh)$)|(?<=temp)(?=[cf]$))|(?<=[A-Z\d])(?=mV$)"
    r"|(?<=[\u3000-\ud7af])(?=[A-Za-z])"
)
"""The places where a unit is clear without a separator, as in ``speedmph`` and ``Cell1mV``."""
_WORD_START = re.compile(
    f"(?:^|(?<={_SEPARATOR})|(?<=[a-z])(?=[A-Z])|(?=[°º℃℉%])|{_JOINED})(?!{_SEPARATOR}|$)"
)
_UNCLEAR_START = re.compile(
    rf"{_WORD_START.pattern}|(?<=\d)(?=[^\W\d_])|(?<=[A-Z])(?=[A-Z][a-z])"
    r"|(?i:(?=(?:ft?ps|psi|[hk]pa|mbar|deg[cf]|kwh?|rpm|knots|kts|km)$))"
    r"|(?i:(?:(?<=speed)|(?<=spd|vel|alt)|(?<=dist|temp)|(?<=accel))(?=[a-z]))"
)
"""Further places, as in ``Temp1F`` and ``OILPSI``, where only the requested quantity is sought."""
_END = re.compile(rf"{_SEPARATOR}+|(?<=[^\W\d_])(?=\d)")
"""The places where a unit may end before the name does, as in ``SpeedMPH1``."""
_RASTER = re.compile(r"(?<=\d\d)ms(?![a-z\d])")
"""A signal's period, as in ``speed_10ms``, which is no unit of a speed."""
_ALSO_WORDS = re.compile(
    r"(?:(?:[a-z1]|mins?|minute|in|atm|volt|amp|bar|ps|hp|pa|cc|lb|k[nt]|m[ilmsgw]|ft|ah|[unw]s"
    r"|rad|foot|sec|second|hr|hour|[dfr]ps|[fl]pm|o[cf]|meter|nm)(?:[ _.-]|$))+",
    re.IGNORECASE,
)
"""Units that are also words, labels or abbreviations, and sequences of them such as ``l_min``."""
_DOUBTFUL = re.compile(
    r".|.*\b(min|in|atm|volt|amp|t)|(?!.*(curr|amp|strom|\bi\b)).*\ba|.*phase.*\b[avw]"
    r"|.*(t[iy]re|wheel|brake|axle|disc|rotor|motor|inverter|damper|seat).*\bf"
    r"|.*(sensor|probe|channel|zone|type) [cfgkm]"
)
"""Names, as words in lower case, whose last word is as likely no unit."""
_OTHER_LABELS = {"f": "r|b|e|h|rear", "a": "b", "c": "b", "k": "j|l", "l": "r", "m": "l|n|r"}
_OTHER_LABELS |= {"g": "f|h", "v": "u", "w": "u", "min": "max|mean|avg", "in": "out"}
"""An ending is a label if another signal's name has one of these in its place."""
_QUALIFIER = re.compile(r"|\d+|[xyz]|avg|mean|min|max|raw|filt\w*")
"""What may follow even a unit that is also a word, as in ``accel_g_x``."""
_DENOMINATOR = re.compile(r".*\b(per \S+|(k?wh|m?l|k?g|100) (km|miles?|kwh))")
_UNCONVERTED = re.compile(r"(?<![a-z])(gal|gallons?|mpg|gp[hm])(?= ?\d*$)")
_QUANTITY = re.compile(
    r"\b(?>temp(erature)?|acc(el(eration)?)?[xyz]?|speed|dist(ance)?|odo(meter)?|alt(itude)?|height"
    r"|elev(ation)?|range|weight|mass|voltage|vbatt?|current|power|energy|torque|pressure|boost"
    r"|fuel|duration|angle|yaw|pitch|roll)"
)
"""A word that a unit may be joined to, and after which even a single letter may be a unit."""
_ONLY_WORDS = re.compile(
    r"(in|mins?|atm|volts?|amps?|o[cf]|foot|meter|second|c pillar|f ([lr]|left|right)|k type) "
)
"""Within a name, these begin no unit."""
_RARE_SPELLINGS = {"mi/h": r"\w*mph\w*|milesperhour", "km/h": r"\w*(kph|kmh|kmperh)\w*"}
_RARE_SPELLINGS |= {"m/s": "v[xyz]?mps|mpsec", "degF": "fahr|farenheit", "g": "gs|grams?"}
_RARE_SPELLINGS |= {"bar": "bar[ag]", "kPa": "kpa[ag]", "psi": "psid", "kg": "kgs", "kW": "kwe"}
_RARE_SPELLINGS |= {"lb": "lbm|pounds?", "yd": "yards?|yds", "kWh": "kwhrs?", "kn": "kias|ktas"}
_RARE_SPELLINGS |= {"mV": "mv(rms|dc|olts?)", "mA": "ma(rms|dc|mps?)", "rad/s": "radsec"}
_UNKNOWN_UNITS = {"kg": "oz|ounces?|tons?", "m": "dm|[uμ]m|nm|kft", "s": "days", "Wh": "kcal|btu"}
_UNKNOWN_UNITS |= {"Pa": "torr|mb|mmh2o|kgfcm2", "Nm": "kgf?m|ncm|inlbs?|(m|da)nm"}
_UNKNOWN_UNITS |= {"l": "[cdu]l|(us)?gal(lon)?s?", "Wh/km": "kwh(per)?(100)?(km|mi)"}
_UNKNOWN_UNITS |= {"m/s2": "cms2|(kmh|mph)(per)?s", "%": "fraction|permille|ppm"}
"""Units that cannot be converted, under a known unit of their quantity."""
_PREFIX = re.compile(r"(?:milli|centi|deci|[mc])(?=deg|rad|dps)|(?:milli|centi|deci)(?=.)")
_SCALED = re.compile(r"(?<=[ _])(?:(?:milli|centi|deci)_?|da|[mkcd])$")
"""A prefix before a unit that is known only without it, as in ``temp_mC`` and ``motor_krpm``."""
_WORDS_MAX = 4
"""The longest spelling of a unit, such as ``meters per second squared``."""


@lru_cache(maxsize=16_384)
def unit_in_name(name: str) -> str:
    """Return the unit that a name ends in, if that ending can be nothing else."""
    for _, ending, unit in _endings(name, _WORD_START):
        if unit:
            is_whole = " per " in _words(ending) or not _DENOMINATOR.fullmatch(_words(name))
            return unit if is_whole and not _ALSO_WORDS.fullmatch(ending) else ""
    return ""


def stored_unit(log: Log, signal: Signal, name: str, wanted: str, given: str) -> str:
    """Return the unit from which a signal is converted, or no text if it needs no conversion.

    Args:
        log: the signal's log.
        signal: the signal.
        name: the name by which it was requested.
        wanted: the requested unit, if any.
        given: its entry in ``stored_units``, if any.

    Raises:
        LogError: the log leaves the unit in doubt.
        SignalError: the unit is one of another quantity.
    """
    unit, remedy = signal.unit, f"pass stored_units={{{name!r}: UNIT}}"
    is_stated = bool(unit) and unit != unit_in_name(signal.name)
    fits = bool(unit) and (standard_unit(unit) in units_like(wanted) or is_same_unit(unit, wanted))
    if given and not (is_stated and fits and is_unit(unit)):
        return given
    # A live signal has no unit, so the name of its recording must not give it one.
    if fits or not wanted or log.kind == "recording":
        return unit
    if is_stated:
        if " or " in unit or unit[0].isdigit():
            raise LogError(f"its header gives {name!r} the unit {unit!r}: {remedy}").ambiguous()
        raise SignalError(
            f"{name!r} is in {unit!r}, which cannot be converted to {wanted!r}: if that unit is "
            f"wrong or has another spelling, {remedy}"
        )
    found, is_certain = _readings(log, signal.name, wanted)
    if all(is_same_unit(each, wanted) for each in found):
        # The name may give only a part of the unit, as ``temp_deg`` does.
        is_part = not unit or _fold(standard_unit(wanted)).startswith(_fold(standard_unit(unit)))
        if found or is_part or _fold(signal.name).endswith(_fold(wanted)):
            return ""
        raise SignalError(
            f"{name!r} is in {unit!r} by its name, which cannot be converted to {wanted!r}: if the "
            f"name misleads, {remedy}"
        )
    # The signals of other formats are also read live, where their names give no unit.
    if is_certain and len(found) == 1 and log.kind == "table":
        return found[0]
    raise LogError(
        f"the name of {name!r} may mean that it is in {' or '.join(found)}, and not in {wanted}: "
        f"{remedy}"
    ).ambiguous()


def _readings(log: Log, name: str, wanted: str) -> tuple[list[str], bool]:
    """Return the units of the requested quantity that a name may state, and whether it does."""
    if gallons := _UNCONVERTED.search(_words(name)):
        return [wanted if _fold(wanted).startswith(gallons[0][:3]) else gallons[0]], False
    similar = units_like(wanted)
    name = name if "ms" in similar else _RASTER.sub("", name)
    for end in (len(name), *reversed([gap.start() for gap in _END.finditer(name)])):
        rest, clear = _words(name[end:]), [each[1] for each in _endings(name[:end], _WORD_START)]
        for stem, ending, unit in _endings(name[:end], _UNCLEAR_START):
            is_word = bool(_ALSO_WORDS.fullmatch(ending))
            found, is_whole = _meanings(name, ending, standard_unit(unit), similar)
            if found and (not is_word or _QUALIFIER.fullmatch(rest) or name[end] in ")]"):
                if _is_label(log, stem, ending, rest):
                    return [], False
                if prefix := _SCALED.search(name[: name.rindex(ending, 0, end)]):
                    return [prefix[0] + ending], False
                is_joined = ending not in clear or name[end : end + 1].isdigit()
                may_mislead = is_joined or _DOUBTFUL.fullmatch(_words(name[:end]))
                is_doubtful = is_word and ending.isalpha() and may_mislead
                # The unit in ``time_to_10_km_sign`` or ``stop_100km`` belongs to the number.
                number = r"\d$" if rest else r" \d+$"
                is_amount = (rest or is_joined) and re.search(number, stem)
                is_average = ending == "ma" and rest[:1].isdigit()
                return found, is_whole and not (is_doubtful or is_amount or is_average)
            if unit and not is_word:
                break
    return _hint(log, name, similar), False


def _hint(log: Log, name: str, similar: list[str]) -> list[str]:
    """Return the units that some words within a name may mean, as in ``alt_ft_msl``.

    ``similar`` has the units of the requested quantity. A hint justifies only a refusal.
    """
    words = _QUANTITY.sub(r"\g<0> ", _words(name)).split()
    for size, start in product(range(_WORDS_MAX, 0, -1), range(len(words))):
        stem, own, rest = words[:start], words[start : start + size], words[start + size :]
        text = "".join(own)
        is_placed = _QUANTITY.fullmatch(stem[-1]) if stem and len(text) == 1 else stem
        if len(own) < size or _ONLY_WORDS.match(" ".join(own + rest) + " "):
            continue
        if _ALSO_WORDS.fullmatch(text) and not (is_placed or text == "g"):
            continue
        if any(re.fullmatch(_UNKNOWN_UNITS.get(each, ""), text) for each in similar):
            return [" ".join(own)]
        if (bare := _PREFIX.sub("", text)) != text and _spelt([bare], similar):
            return [text]
        if found := _spelt(own, similar):
            return [] if _is_label(log, " ".join(stem), text, " ".join(rest)) else found
    return []


def _spelt(words: list[str], similar: list[str]) -> list[str]:
    """Return those of some units that words in lower case spell."""
    text = "".join(words)
    known = {standard_unit(glue.join(words)) for glue in ("", "/", " ")}
    known |= {unit for unit, pattern in _RARE_SPELLINGS.items() if re.fullmatch(pattern, text)}
    return [each for each in similar if each in known or _fold(each) == text]


def _is_label(log: Log, stem: str, ending: str, rest: str) -> bool:
    """Tell whether another signal's name has a label in the place of an ending."""
    if not (other := _OTHER_LABELS.get(ending.casefold())):
        return False
    sibling = re.compile(f"{re.escape(stem)} ?({other}) ?{re.escape(rest)}")
    return any(sibling.fullmatch(_words(each.name)) for each in log.signals)


def _endings(name: str, starts: re.Pattern[str]) -> Iterator[tuple[str, str, str]]:
    """Yield a name's first words, the rest, and the unit that the rest spells. Longest is first."""
    name = name.rstrip(_SEPARATORS)
    for start in [each.start() for each in starts.finditer(name)][-_WORDS_MAX:]:
        ending = name[start:]
        if not re.fullmatch(r"[cmk][ _.-](?!s)\w{1,3}", ending):  # In dist_c_m, c is no prefix.
            spellings = (_GAP.sub("/", ending), ending.replace("_", ""), ending, _words(ending))
            yield _words(name[:start]), ending, next(filter(is_unit, spellings), "")


def _meanings(name: str, ending: str, unit: str, similar: list[str]) -> tuple[list[str], bool]:
    """Return those of some units that an ending may stand for, and whether it spells all of one."""
    if unit in similar and not (name.isupper() or name.islower()):
        return [unit], True
    if found := [each for each in similar if _fold(each) == _fold(ending) or each == unit]:
        return found[:1] if is_same_unit(found[0], found[-1]) else found, True
    starts = (f"{unit}/", f"{unit}2") if len(unit) > 1 else ()
    return [each for each in similar if each.startswith(starts)][:1], False


def _words(name: str) -> str:
    return _GAP.sub(" ", re.sub("(?<=[a-z])(?=[A-Z])", " ", name)).strip().casefold()


def _fold(text: str) -> str:
    return _GAP.sub("", text).casefold()
