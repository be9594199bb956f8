"""The comparison that every kind of rule is made of: ``NAME SIGN VALUE``.

``stop_when``, ``--worst``, ``--watch`` and the rules of vehicles and jobs add their own endings,
and say which values they take. A name begins with a letter or ``_``, as ``val/loss`` or
``mAP@0.5``; any other name, or one with a space or a sign in it, stands in double quotes.
"""

import math
import operator
import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

Value = bool | float | str
ORDERS = (">=", ">", "<=", "<")
"""The signs that compare numbers only."""

_SIGNS: dict[str, Callable[[Any, Any], bool]] = {
    "==": operator.eq,
    "!=": operator.ne,
    ">=": operator.ge,
    ">": operator.gt,
    "<=": operator.le,
    "<": operator.lt,
}
_COMPARISON = re.compile(
    r'(?:(?P<bare>[^\W\d][^\s<>=!",]{0,127})|"(?P<quoted>[^"]{1,128})")'
    r"\s*(?P<sign>==|!=|>=|<=|>|<|\sin\s)\s*(?P<operand>\S[^<>=!]*)"
)


@dataclass(frozen=True, slots=True)
class Comparison:
    """A name, a sign, and what the name's value is compared with."""

    name: str
    sign: str
    """``in``, or one of ``==``, ``!=`` and ``ORDERS``."""
    operand: str
    """All that follows the sign, as it was written."""

    @classmethod
    def parse(cls, text: str) -> Comparison:
        """Split a text into its three parts, whatever the operand is.

        Raises:
            ValueError: it has no such parts.
        """
        found = _COMPARISON.fullmatch(text.strip())
        if found is None or not (name := found["bare"] or found["quoted"]).isprintable():
            raise ValueError("it is malformed")
        return cls(name, found["sign"].strip(), " ".join(found["operand"].split()))

    @property
    def values(self) -> tuple[Value, ...]:
        """The operand's values, which commas separate."""
        return tuple(value_of(part.strip()) for part in self.operand.split(","))

    def checked(self, *, numbers_only: bool = False) -> Comparison:
        """Return this comparison, if its values suit its sign.

        Raises:
            ValueError: they do not, or one is no number although it is to be.
        """
        if self.sign != "in" and len(self.values) > 1:
            raise ValueError("only 'in' takes several values")
        if (numbers_only or self.sign in ORDERS) and not all(map(is_number, self.values)):
            raise ValueError(f"{self.sign} compares numbers")
        return self

    def holds(self, value: Value | None) -> bool:
        """Tell whether a value satisfies it; an unknown one does not."""
        return holds(value, self.sign, self.values)


def holds(value: Value | None, sign: str, others: tuple[Value, ...]) -> bool:
    """Compare a value with the first of ``others``, or for ``in`` with each. None and NaN satisfy
    nothing, and neither does a value of another kind: a truth is not 1, and text is no number.
    """
    if value is None or (isinstance(value, float) and math.isnan(value)):
        return False
    compare = operator.eq if sign == "in" else _SIGNS[sign]
    return any(_is_same_kind(value, other) and compare(value, other) for other in others)


def split_ending(text: str, word: str) -> tuple[str, str]:
    """Return what stands before a rule's last ``word``, such as ``for``, and what follows it. A
    rule without that word after its sign has an empty ending.
    """
    found = re.fullmatch(rf'(.*\S)\s+{word}\s+([^<>=!",]+)', text.strip(), re.DOTALL)
    return (text, "") if found is None else (found[1], found[2])


def value_of(text: str) -> Value:
    """Return the truth value or finite number that a text is, such as ``1e-3``; else the text."""
    if text in ("true", "false"):
        return text == "true"
    try:
        number = float(text)
    except ValueError:
        return text
    return number if math.isfinite(number) else text


def is_number(value: Value) -> bool:
    """Tell whether a value is a number, and no truth value."""
    return isinstance(value, float | int) and not isinstance(value, bool)


def _is_same_kind(value: Value, other: Value) -> bool:
    return (is_number(value), isinstance(value, bool)) == (
        is_number(other),
        isinstance(other, bool),
    )
