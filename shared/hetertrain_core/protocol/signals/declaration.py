"""The input that a task declares, as a release's manifest carries it."""

import math
from typing import Annotated, Any, Self

from pydantic import BaseModel, ConfigDict, Field, model_validator

from hetertrain_core.protocol.signals.names import SIGNALS_MAX
from hetertrain_core.protocol.signals.timing import GAP_SECONDS, RATE_MAX, RATE_MIN

WINDOW_VALUES_MAX = 1 << 22
HORIZON_ROWS_MAX = 1 << 17
"""An application keeps each prediction until its truth arrives."""
TARGET_METRICS = ("mae", "mse")
"""The errors that ``hetertrain.predictions`` reports for a model with a target."""

_Name = Annotated[str, Field(min_length=1, max_length=128)]
_Unit = Annotated[str, Field(max_length=32)]


class _Declared(BaseModel):
    model_config = ConfigDict(frozen=True, allow_inf_nan=False, defer_build=True)


class Target(_Declared):
    """The signal that a model's first output predicts, with one value for each window."""

    signal: _Name
    unit: _Unit = ""
    horizon_seconds: float = Field(0.0, ge=0, description="counted from the window's last row")


class SignalInput(_Declared):
    """A model's input: a float32 tensor of shape (batch, window, signals)."""

    signals: tuple[_Name, ...] = Field(min_length=1, max_length=SIGNALS_MAX)
    units: tuple[_Unit, ...] = Field(description="one for each signal; empty: not converted")
    rate: float = Field(ge=RATE_MIN, le=RATE_MAX, description="rows per second")
    window: int = Field(ge=1, description="rows in a window")
    target: Target | None = None
    hold_seconds: dict[str, Annotated[float, Field(gt=0)]] = Field(
        default_factory=dict, description="hold times that replace the default, by signal"
    )
    offsets: dict[str, float] = Field(
        default_factory=dict, description="subtracted after the unit conversion, by signal"
    )

    @model_validator(mode="after")
    def _check(self) -> Self:
        if not len(set(self.signals)) == len(self.signals) == len(self.units):
            raise ValueError("name each signal once, with one unit")
        if self.window * len(self.signals) > WINDOW_VALUES_MAX:
            raise ValueError(f"a window may have at most {WINDOW_VALUES_MAX:,} values")
        for option, names in (("hold_seconds", self.hold_seconds), ("offsets", self.offsets)):
            if unknown := names.keys() - self.columns.keys():
                raise ValueError(f"{option} names {min(unknown)!r}, which is not a declared signal")
        if (target := self.target) is not None:
            rows = target.horizon_seconds * self.rate
            if rows > HORIZON_ROWS_MAX or not math.isclose(rows, round(rows), abs_tol=1e-6):
                raise ValueError(
                    f"the horizon must be a whole number of rows, up to {HORIZON_ROWS_MAX:,}: "
                    f"{target.horizon_seconds:g} s at {self.rate:g} Hz are {rows:g}"
                )
            if target.unit not in ("", self.columns[target.signal]):
                raise ValueError(f"{target.signal!r} must have one unit as input and as target")
            if target.signal in self.signals and not self.horizon_rows:
                raise ValueError(f"the target {target.signal!r} is an input, so it needs a horizon")
        return self

    @property
    def columns(self) -> dict[str, str]:
        """The unit of each signal that is read: the inputs, and then a target that is not one."""
        columns = dict(zip(self.signals, self.units, strict=True))
        if self.target is not None:
            columns.setdefault(self.target.signal, self.target.unit)
        return columns

    @property
    def meaning(self) -> dict[str, Any]:
        """What the model's numbers mean, by the names of a ``SignalTask``'s attributes.

        Without a target, ``target`` is an empty text. Hold times are left out, because they only
        decide where a trip ends.
        """
        target = self.target
        return {
            "signals": list(self.signals),
            "units": list(self.units),
            "rate": self.rate,
            "window": self.window,
            "offsets": {name: offset for name, offset in self.offsets.items() if offset},
            "target": target.signal if target else "",
            "target_unit": self.columns[target.signal] if target else "",
            "horizon_seconds": target.horizon_seconds if target else 0.0,
        }

    @property
    def horizon_rows(self) -> int:
        """The number of rows from a window's last row to the row of its truth."""
        return 0 if self.target is None else round(self.target.horizon_seconds * self.rate)

    @property
    def gap_seconds(self) -> float:
        """The silence of all signals that ends a live trip; longer if all are held for longer."""
        return max(GAP_SECONDS, min(self.hold_seconds.get(name, 0.0) for name in self.signals))
