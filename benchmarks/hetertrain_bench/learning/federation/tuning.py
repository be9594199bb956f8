"""Finds each side's settings by its validation error, with a seed that is never reported."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from hetertrain_bench.baselines.tuning import tune
from hetertrain_bench.baselines.turns import FEDADAM, FEDAVG, BaselineSettings
from hetertrain_bench.harness import Results
from hetertrain_bench.learning.federation.cases import Case
from hetertrain_bench.learning.federation.records import Records
from hetertrain_bench.learning.federation.sides import Sides, at_steps
from hetertrain_core.evaluation.evaluation import Headline, Result
from hetertrain_core.protocol.topics import CLOUD_CELL

SEED = 900
FIRST_FEDAVG = BaselineSettings(server_rate=1, local_rate=1, size=3, memory=3)
FIRST_FEDADAM = {"server_rate": 0.01, "floor": 0.004}
"""Both are near the winners of the race of large fleets."""
SEARCHED = {
    FEDAVG: ("local_rate", "server_rate", "size", "memory"),
    FEDADAM: ("server_rate", "local_rate"),
}
"""These are searched one after the other. FedAdam starts from FedAvg's winner."""
_UNKNOWN = {"validation": float("inf"), "steps": 0}


class Tuned(NamedTuple):
    """The settings of a case's sides. Local rates are factors on the task's learning rate."""

    pooled_factor: float
    fleet_factor: float
    turn_steps: int
    """The mean length of our turns during the tuning, which the baseline's turns get."""
    method: str
    server: BaselineSettings

    @property
    def columns(self) -> Results:
        """All settings, without nesting."""
        return dict(zip(self._fields[:-1], self, strict=False)) | self.server._asdict()


def tune_case(case: Case, records: Records) -> Tuned | None:
    """Search for all sides' settings. The result is None if ``records`` may only be read, and
    lack a run.
    """
    sides, lacking = Sides(case, SEED, records), list[float]()

    def search(run: Callable[[float], Results | None]) -> tuple[float, Results]:
        def attempt(factor: float) -> Results:
            if (point := run(factor)) is None and records.is_read_only:
                lacking.append(factor)
            return point or _UNKNOWN

        return tune(attempt, _as_results, Headline("error", "min"))

    pooled_factor, _ = search(lambda factor: _last(sides.pooled(factor)))
    fleet_factor, fleet = search(lambda factor: _last(sides.fleet(factor, case.tuning_days)))
    if lacking:
        return None
    turn_steps = round(fleet["steps"] / max(fleet["turns"], 1))

    def server(method: str, settings: BaselineSettings, name: str, factor: float) -> Results | None:
        curve = sides.server(method, _scaled(settings, name, factor), turn_steps, fleet["steps"])
        return at_steps(curve, fleet["steps"])

    settings, winners = FIRST_FEDAVG, []
    for method, names in SEARCHED.items():
        settings = settings._replace(**FIRST_FEDADAM) if method == FEDADAM else settings
        for name in names:
            factor, point = search(partial(server, method, settings, name))
            settings = _scaled(settings, name, factor)
        winners.append((point["validation"], method, settings))
    _, method, settings = min(winners)
    return None if lacking else Tuned(pooled_factor, fleet_factor, turn_steps, method, settings)


def _scaled(settings: BaselineSettings, name: str, factor: float) -> BaselineSettings:
    value = getattr(settings, name) * factor
    value = max(1, round(value)) if name in ("size", "memory") else round(value, 6)
    if name == "size":  # A larger round keeps the weight of each update.
        settings = _scaled(settings, "server_rate", value / settings.size)
    return settings._replace(**{name: value})


def _last(curve: list[Results]) -> Results | None:
    return curve[-1] if curve else None


def _as_results(point: Results) -> list[Result]:
    return [Result(node=CLOUD_CELL, metrics={"error": point["validation"]}, examples=1)]
