"""Describes a task's declared input, for the command line and the console."""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from hetertrain_core.protocol.signals.declaration import SignalInput


def input_facts(declared: SignalInput | None) -> dict[str, str]:
    """Return texts by label for a declared input; none if there is no input."""
    if not declared:
        return {}
    units = dict(zip(declared.signals, declared.units, strict=True))
    rows, rate = declared.window, declared.rate
    facts = {
        "Input": f"windows of {rows:,} row{'s' * (rows != 1)} at {rate:g} Hz ({rows / rate:g} s)",
        "Signals": ", ".join(_signal(declared, name, unit) for name, unit in units.items()),
    }
    if target := declared.target:
        name, seconds = target.signal, target.horizon_seconds
        when = f"{seconds:g} s after" if seconds else "at"
        signal = _signal(declared, name, units.get(name, target.unit))
        facts["Target"] = f"{signal}, {when} the window's last row"
    return facts


def _signal(declared: SignalInput, name: str, unit: str) -> str:
    offset, hold = declared.offsets.get(name), declared.hold_seconds.get(name)
    parts = (unit, f"offset {offset:.12g}" if offset else "", f"held {hold:g} s" if hold else "")
    details = ", ".join(filter(None, parts))
    return f"{name} ({details})" if details else name
