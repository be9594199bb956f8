"""What would each vehicle gain by calibrating a trial's best model?

A vehicle's held-out outputs pass through the calibration that vehicles use, one at a time. Each
error is counted before its truth is learnt.
"""

from collections.abc import Mapping
from dataclasses import asdict, dataclass
from typing import Any

import numpy as np

from hetertrain._cli.progress import working
from hetertrain._inference.calibration.class_calibration import ClassCalibration
from hetertrain._inference.calibration.regression import Calibration
from hetertrain._task import Node
from hetertrain._task.device import forked_rng
from hetertrain_core.base.errors import HetertrainError
from hetertrain_core.base.text import many
from hetertrain_core.protocol.model import Checkpoint
from hetertrain_lab.reports.overview import ReportPart
from hetertrain_lab.reports.report import format_number
from hetertrain_lab.sim.learning.fleet_task import FleetTask
from hetertrain_lab.trial.analysis.held_out_pairs import Floats, HeldOutPairs
from hetertrain_lab.trial.checks.probe import Probe
from hetertrain_lab.trial.checks.release_check import VEHICLES_MAX

ERROR_RATE, MAE = "error_rate", "mae"
PAIRS_MAX = {ERROR_RATE: 400, MAE: 100}
"""For each vehicle. A regression refits all its pairs each time, so it gets fewer."""
METHOD = (
    "Each vehicle starts without a calibration, and learns each truth right after its prediction. "
    "A classifier's pairs are shuffled, because data that is sorted by class would flatter it. A "
    "regression keeps its order. The figures are those of the model's first output.",
)


@dataclass(frozen=True, slots=True)
class CalibrationGain:
    """One vehicle's mean errors."""

    pairs: int
    released: float
    calibrated: float

    def cells(self) -> tuple[str, ...]:
        """Return the figures as text, and the change of the error."""
        change = (
            f"{round(100 * (self.calibrated / self.released - 1)):+} %" if self.released else "–"
        )
        return str(self.pairs), format_number(self.released), format_number(self.calibrated), change


@dataclass(frozen=True, slots=True)
class Gains:
    """The ``metric`` without and with calibration, by the vehicle's name."""

    metric: str
    by_vehicle: Mapping[str, CalibrationGain]

    @property
    def total(self) -> CalibrationGain:
        """The mean errors over all vehicles' pairs."""
        pairs, *errors = np.array(
            [(*asdict(each).values(),) for each in self.by_vehicle.values()]
        ).T
        return CalibrationGain(
            int(pairs.sum()), *np.average(errors, axis=1, weights=pairs).tolist()
        )

    def part(self) -> ReportPart:
        """Return a row for each vehicle, and one for all."""
        rows = [
            (name, *each.cells()) for name, each in (*self.by_vehicle.items(), ("all", self.total))
        ]
        what = "share of wrong classes" if self.metric == ERROR_RATE else MAE
        title = f"Calibration in {many(len(self.by_vehicle), 'vehicle')}: {what}"
        header = ("vehicle", "true values", "as released", "calibrated", "change")
        call = f"calibration({'classes=True' * (self.metric == ERROR_RATE)})"
        note = f"This needs true values in the vehicle, and Released.{call} in its application."
        return ReportPart((title, header, rows), (note,), METHOD)

    def results(self) -> dict[str, Any]:
        """Return the figures as ``--json`` has them."""
        by_vehicle = {name: asdict(each) for name, each in self.by_vehicle.items()}
        return {"metric": self.metric, **asdict(self.total), "by_vehicle": by_vehicle}


@working("Calibrating the best model")
def calibration_gains(probe: Probe, best: Checkpoint) -> Gains | None:
    """Calibrate the best version on up to 32 vehicles; None if ``evaluate`` shows no pairs."""
    rng, found = np.random.default_rng(probe.settings.seed), {}
    nodes = sorted(probe.nodes, key=lambda node: node != probe.sound)[:VEHICLES_MAX]
    with forked_rng(None):
        fleet = probe.new_task()
        for node in nodes:
            if (pairs := _pairs(fleet, node, best)) is not None:
                found[fleet.name(node)] = pairs
            elif not found:  # The other vehicles run the same code.
                return None
    has_classes = all(o.shape[1] > 1 or np.isin(t, (0, 1)).all() for o, t in found.values())
    metric, gains = ERROR_RATE if has_classes else MAE, {}
    for name, (outputs, truths) in found.items():
        if len(rows := np.flatnonzero(_is_known(outputs, truths, has_classes=has_classes))):
            kept = rows[:: -(len(rows) // -PAIRS_MAX[MAE])]
            if has_classes:
                kept = rng.permutation(rows)[: PAIRS_MAX[ERROR_RATE]]
            try:
                errors = (_wrong if has_classes else _absolute)(outputs[kept], truths[kept])
            except HetertrainError:  # A vehicle could not calibrate this output either.
                return None
            gains[name] = CalibrationGain(len(kept), *errors.mean(axis=1).tolist())
    return Gains(metric, gains) if gains else None


def _pairs(fleet: FleetTask, node: Node, best: Checkpoint) -> tuple[Floats, Floats] | None:
    try:
        trainer, seen = fleet.trainer(node), HeldOutPairs()
        trainer.load(best.vector, best.integers)
        with seen.watching(trainer.model):
            result = fleet.result(trainer.model, trainer)
        pairs = np.concatenate(seen.outputs), np.concatenate(seen.truths)
    except Exception:  # There are none, or the user's code has failed, which the run has reported.
        return None
    return None if result.failure else pairs


def _is_known(outputs: Floats, truths: Floats, *, has_classes: bool) -> Any:
    is_class = np.isin(truths, np.arange(max(outputs.shape[1], 2)))
    return np.isfinite(outputs.max(axis=1)) & (is_class if has_classes else np.isfinite(truths))


def _wrong(outputs: Floats, truths: Floats) -> Floats:
    """Return for each pair whether the release is wrong, and whether the calibration is."""
    both = _in_turn(ClassCalibration("trial", None), outputs, truths)
    if outputs.shape[1] > 1:
        return np.asarray(both.argmax(axis=2) != truths, np.float64)
    is_probability = outputs.min() >= 0 and outputs.max() <= 1
    return np.asarray((both[..., 0] > 0.5 * is_probability) != truths, np.float64)


def _absolute(outputs: Floats, truths: Floats) -> Floats:
    return np.abs(_in_turn(Calibration("trial", None), outputs, truths)[..., 0] - truths)


def _in_turn(
    calibration: Calibration | ClassCalibration, outputs: Floats, truths: Floats
) -> Floats:
    """Return the outputs as released and as calibrated, with the shape (2, rows, width)."""
    shown = []
    for output, truth in zip(outputs, truths, strict=True):
        shown.append(calibration.apply(output))
        calibration.learn(output, truth)
    return np.stack([outputs, np.array(shown)])
