"""Translates the sentences of agents up to 0.6.0, which send no reason codes.

Newer agents still write the same phrases, because older gateways drop the codes.
"""

from __future__ import annotations

from hetertrain.ota.release import (
    CHECKED,
    DECLINED,
    FAILED,
    LACKS_SIGNAL,
    RECALLED,
    SILENT,
    UNCHECKED,
)
from hetertrain.ota.standing import NO_CODE, ReasonCode

_PHRASES = (
    (ReasonCode.FAILED, str.startswith, FAILED),
    (ReasonCode.SILENT, str.startswith, SILENT),
    (ReasonCode.DECLINED, str.startswith, DECLINED),
    (ReasonCode.LACKS_SIGNAL, str.startswith, LACKS_SIGNAL),
    (ReasonCode.RECALLED, str.endswith, RECALLED),
    (ReasonCode.UNCHECKED, str.__contains__, UNCHECKED),
    (ReasonCode.CHECKED, str.__contains__, CHECKED),
)
_KNOWN = int(~NO_CODE)


def codes_of(why: str, codes: int = 0) -> ReasonCode:
    """Return the known ones of a vehicle's ``codes``; without any, those that ``why`` implies."""
    codes = codes or sum(code for code, has, phrase in _PHRASES if has(why, phrase))
    return ReasonCode(codes & _KNOWN)
