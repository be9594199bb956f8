"""Rules that say when a vehicle may train, over signals that it knows of itself.

A rule is one or more conditions, ``SIGNAL SIGN VALUE``, of which one must hold: ``A == true or B <
1``. Of a list of rules all must hold. Signals are named as in the COVESA Vehicle Signal
Specification (``Vehicle.Speed``, ``Vehicle.Powertrain.TractionBattery.Charging.IsCharging``);
beside them stand ``network``, the type of the link, and ``time``, the vehicle's own time of day. A
signal whose value is not known satisfies no condition.
"""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from hetertrain_core.base.reasons import Code, Coded
from hetertrain_core.protocol.rules.comparison import Comparison, holds
from hetertrain_core.protocol.rules.comparison import Value as Value

Signals = Mapping[str, Value]
"""What a vehicle knows, by name; ``time`` is in minutes since midnight."""

RULES_MAX = 8
RULE_CHARACTERS_MAX = 256
"""Two lists of so many and so long ASCII rules fit a retained message of 8 KiB."""
DAY_MINUTES = 24 * 60
TIME = "time"
TORCH = "torch"
"""What a job may need beside signals, as ``memory_mib``: its value is a version."""
NETWORK = "network"
CELL = "cell"
"""A signal that names the cell that the vehicle is in, where something knows that."""

SPEED, PARKED_SPEEDS = "Vehicle.Speed", range(6)
"""In km/h: the bounds by which an ordinary condition tells whether a vehicle is parked."""
ORDINARY_SIGNALS = (
    *(TIME, NETWORK, CELL, "Vehicle.IsMoving", "Vehicle.Chassis.ParkingBrake.IsEngaged"),
    "Vehicle.Powertrain.TractionBattery.Charging.IsCharging",
    "Vehicle.Powertrain.TractionBattery.Charging.IsChargingCableConnected",
)

_WINDOW = re.compile(r"([01]\d|2[0-3]):([0-5]\d)-([01]\d|2[0-3]):([0-5]\d)")
_OR, _IS = "; or ", ": it is "
"""What stands between conditions, and between one and what is the case, where they are shown."""
_HELP = (
    "write SIGNAL SIGN VALUE with ==, !=, <, <=, >, >= or in, as 'Vehicle.Speed < 1', "
    "'network in wifi, ethernet' or 'time in 22:00-06:00'"
)


@dataclass(frozen=True, slots=True)
class Condition:
    """One comparison of one signal."""

    text: str
    signal: str
    sign: str
    values: tuple[Value, ...]
    """What it is compared with; of a time window, both ends in minutes since midnight."""

    @classmethod
    def parse(cls, text: str) -> Condition:
        """Read ``SIGNAL SIGN VALUE``.

        Raises:
            ValueError: it is not of this form.
        """
        text = " ".join(text.split())
        try:
            found = Comparison.parse(text)
        except ValueError:
            raise ValueError(f"condition {text!r} is malformed: {_HELP}") from None
        try:
            return cls(text, found.name, found.sign, _values(found))
        except ValueError as error:
            raise ValueError(f"condition {text!r}: {error}") from None

    @property
    def is_ordinary(self) -> bool:
        """Whether it only asks if a vehicle is parked or charging, for its link, or the time."""
        if self.signal == SPEED:
            return all(value in PARKED_SPEEDS for value in self.values)
        return self.signal in ORDINARY_SIGNALS

    def holds(self, signals: Signals) -> bool:
        """Tell whether it is satisfied."""
        value = signals.get(self.signal)
        if value is None:
            return False
        if self.signal == TIME:
            start, end = self.values
            # A window may go over midnight; one that ends where it starts is the whole day.
            length = (float(end) - float(start)) % DAY_MINUTES or DAY_MINUTES
            return (float(value) - float(start)) % DAY_MINUTES < length
        return holds(value, self.sign, self.values)

    def shown(self, signals: Signals) -> str:
        """Say what it asks for, and what is the case."""
        if self.signal == TIME:
            return self.text
        found = self.found(signals)
        return f"{self.text}{_IS}{'not known' if found is None else found}"

    def found(self, signals: Signals) -> str | None:
        """Return its signal's value as text; None: it is not known. The time of day is left out."""
        if self.signal == TIME:
            return ""
        value = signals.get(self.signal)
        if value is None:
            return None
        return _version_text(float(value)) if self.signal == TORCH else _shown(value)


@dataclass(frozen=True, slots=True)
class Rule:
    """Conditions of which one must hold."""

    conditions: tuple[Condition, ...]

    @classmethod
    def parse(cls, text: str) -> Rule:
        """Read conditions joined by ``or``.

        Raises:
            ValueError: one is malformed, or the rule is too long.
        """
        if len(text) > RULE_CHARACTERS_MAX:
            raise ValueError(f"a rule has at most {RULE_CHARACTERS_MAX} characters")
        if not text.isascii():
            raise ValueError(f"rule {text!r} has characters that are not ASCII")
        return cls(tuple(Condition.parse(part) for part in re.split(r"\s+or\s+", text.strip())))

    def holds(self, signals: Signals) -> bool:
        """Tell whether it is satisfied."""
        return any(condition.holds(signals) for condition in self.conditions)

    def shown(self, signals: Signals) -> str:
        """Say what it asks for, and what is the case."""
        text = _OR.join(condition.shown(signals) for condition in self.conditions)
        rule = " or ".join(condition.text for condition in self.conditions)
        return Coded.of(Code.RULE, text, rule, *(each.found(signals) for each in self.conditions))


def parse_rules(texts: Sequence[str]) -> tuple[Rule, ...]:
    """Read rules that must all hold.

    Raises:
        ValueError: one is malformed, or there are too many.
    """
    if len(texts) > RULES_MAX:
        raise ValueError(f"{len(texts)} rules: there may be {RULES_MAX}")
    return tuple(Rule.parse(text) for text in texts)


def check_rules(texts: tuple[str, ...]) -> tuple[str, ...]:
    """Return rules that can be read, as they are; for validated settings.

    Raises:
        ValueError: one is malformed, or there are too many.
    """
    parse_rules(texts)
    return texts


def first_unmet(rules: Sequence[Rule], signals: Signals) -> str:
    """Say of the first rule that does not hold what it asks for and what is the case; empty where
    all hold.
    """
    return next((rule.shown(signals) for rule in rules if not rule.holds(signals)), "")


def version_number(text: str) -> float:
    """Return a version as a number that grows with it: 2.10 is more than 2.9.

    Raises:
        ValueError: it does not begin with two numbers.
    """
    found = re.match(r"\s*(\d{1,4})\.(\d{1,3})", text)
    if found is None:
        raise ValueError(f"{text!r} is not a version: write it as 2.4")
    return int(found[1]) + int(found[2]) / 1000


def _version_text(number: float) -> str:
    return f"{int(number)}.{round(number % 1 * 1000)}"


def names_in(rules: Sequence[Rule]) -> frozenset[str]:
    """Return the signals that rules look at."""
    return frozenset(c.signal for rule in rules for c in rule.conditions)


def _values(found: Comparison) -> tuple[Value, ...]:
    if found.name == TIME:
        window = _WINDOW.fullmatch(found.operand)
        if window is None or found.sign != "in":
            raise ValueError("write time in HH:MM-HH:MM")
        hour, minute, to_hour, to_minute = map(int, window.groups())
        return hour * 60.0 + minute, to_hour * 60.0 + to_minute
    return (version_number(found.operand),) if found.name == TORCH else found.checked().values


def _shown(value: Value) -> str:
    if isinstance(value, bool):
        return str(value).lower()
    return f"{value:g}" if isinstance(value, float | int) else str(value)[:64]
