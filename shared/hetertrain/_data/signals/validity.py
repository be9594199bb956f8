"""Decides which raw values stand for an error or for "not available" instead of a measurement."""

import re

_NOT_AVAILABLE = re.compile(r"sna|(signal)?notavailable")
_FAULT_WORD = re.compile(
    r"\b(sna|snv|n ?a|not ?(available|valid)|unavailable|invalid|undefined|unknown|error|fault"
    r"|faulty|failure|no (data|value|signal)|fehler|ung(ü|ue)ltig|nicht verf(ü|ue)gbar)\b"
)
_NEGATED = re.compile(r"\b(no|kein|without) (error|fault|failure|fehler)\b")


def is_invalid_choice(label: str, *, is_in_range: bool | None, is_measurement: bool) -> bool:
    """Tell whether an entry of a value table marks its raw value as unknown.

    "SNA" and "not available" always do. In a measurement, so does a label that names a fault or
    lies outside the range. An enumeration needs both: "Error" can be a state like any other, and
    DBC files often state too small a range for one.

    Args:
        label: the entry's text, such as "SNA" or "Standstill".
        is_in_range: whether the scaled value is within the signal's range; None if it states none.
        is_measurement: whether the signal has a unit or a scale, unlike an enumeration of states.
    """
    words = re.findall(r"[^\W\d_]+", re.sub(r"(?<=[a-z])(?=[A-Z])", " ", label).lower())
    if _NOT_AVAILABLE.fullmatch("".join(words)) or "sna" in words:
        return True
    names_fault = bool(_FAULT_WORD.search(_NEGATED.sub("", " ".join(words))))
    evidence = (names_fault, is_in_range is False)
    return any(evidence) if is_measurement else all(evidence)
