"""Decisions from the states of a release. Each function returns what was decided."""

from datetime import UTC, datetime

from hetertrain_cloud.control.db.origin import Origin
from hetertrain_cloud.control.releases import production_error, shadows
from hetertrain_cloud.control.releases.rollout.rollout import fill_stage, hear, step
from hetertrain_cloud.control.releases.rollout.rollout_state import Rollout
from hetertrain_cloud.decisions.fleet_comparison import best_evidence
from hetertrain_cloud.decisions.lifecycle import Phase
from hetertrain_cloud.schemas.production_error import FieldStatus
from hetertrain_core.protocol.messages import ReleaseState
from hetertrain_core.releases.canary.detections import Detections
from hetertrain_core.releases.canary.production_error import NO_WINDOW, Window
from hetertrain_core.releases.canary.shadow import Paired, Reference
from hetertrain_core.releases.release import UNCHECKED
from hetertrain_core.releases.standing import ReasonCode, Standing
from tests.support.decisions.liar import CARS, HONEST, NAME

DIGEST, FLEET, SECONDS = "1" * 64, {car: {} for car in CARS}, 6 * 3600.0
MAE, F1 = "mae <= 1.05 * current for 2h", "f1 >= 0.95 * current for 2h"


def false_pair(liar):
    counts = [Detections(*liar.choices((0, 0, 0, 1, 50, 1e14), k=2)) for _ in range(2)]
    figures = liar.number(), liar.number(), liar.number(), liar.pick(0.0, SECONDS, 1e30)
    kind = liar.pick(Reference.SAME_INPUTS, *Reference), liar.pick(True, False)
    return Paired(*figures, liar.count(), *kind, liar.pick(None, tuple(counts))).to_bytes()


def false_state(liar):
    window = Window(liar.count(), liar.number(), liar.number(), liar.number()).to_bytes()
    return liar.distort(
        ReleaseState(release=DIGEST, state=Standing.IN_USE),
        state=liar.pick(Standing.IN_USE, liar.pick(*Standing)),
        why=liar.pick("", f"mae is {liar.number()}, asked for is <= {liar.number()}"),
        codes=liar.pick(0, int(liar.pick(*ReasonCode)), liar.count()),
        is_good=liar.pick(None, True, False),
        reports=liar.count(),
        metrics={liar.pick("mae", "f1", "other"): liar.number()},
        recent=liar.pick(NO_WINDOW, window) + false_pair(liar),
    )


class Release:
    """A rollout, and the records that its vehicles' heartbeats leave."""

    def __init__(self, liar, watch, shares=(1.0,)):
        names = {"name": "m-2", "job": "m", "digest": DIGEST, "frame": b"m", "labels": {}}
        self.rollout = fill_stage(
            Rollout(**names, shares=shares, vehicles_min=1, watch=watch), FLEET
        )
        self.liar, self.records = liar, {}

    def hear(self, car, state):
        before = {DIGEST: self.records[car]} if car in self.records else {}
        if after := hear(before, [state], {DIGEST: self.rollout}, 0.0, is_online=True):
            self.records[car] = after[DIGEST]

    def report(self, cars, said):
        for car in cars:
            self.hear(car, ReleaseState(release=DIGEST, state=Standing.IN_USE, **said(car)))


def _completes(liar, watch, said):
    """Return whether a release is complete or rolled back, and None if it is held up."""
    release = Release(liar, watch, liar.pick((1.0,), (0.2, 1.0)))
    lies = liar.pick([false_state(liar)], [false_state(liar) for _ in range(3)])
    for num in (0, 1, 3, 30, 99, 99):
        release.hear(NAME, liar.choice(lies))
        due = [c for c in HONEST if c not in release.records and release.rollout.reaches(c)]
        release.report(due[:num], said)
        release.rollout = step(release.rollout, FLEET, release.records, 0.0).rollout
    return {Phase.COMPLETE: True, Phase.TAKEN_BACK: False}.get(release.rollout.state)


def _means(liar, is_lower, reference=Reference.SAME_INPUTS, seconds=SECONDS):
    value = liar.gauss(0.4 if is_lower else 0.62, 0.01)
    return Paired(value, 0.5, 0.01, seconds, 100, reference, is_open=seconds < SECONDS)


def _counts(car, is_better, reference=Reference.SAME_INPUTS):
    """A third of the cars have events."""
    hits = 20.0 * (CARS.index(car) % 3 == 0)
    new, old = Detections(hits, 2 if is_better else 16), Detections(hits, 6)
    return Paired(0, 0.7, 0, SECONDS, 100, reference).counted(new, old)


def _passed(pair, is_good=True):
    return {"is_good": is_good, "recent": NO_WINDOW + pair.to_bytes()}


def completes_by_pairs(liar, is_better):
    return _completes(liar, MAE, lambda _: _passed(_means(liar, is_better)))


def completes_by_earlier_drives(liar, is_better):
    return _completes(
        liar, MAE, lambda _: _passed(_means(liar, is_better, Reference.EARLIER_DRIVES))
    )


def rolls_back_early(liar, is_worse):
    young = liar.pick(Reference.SAME_INPUTS, Reference.EARLIER_DRIVES), 1800.0
    return (
        _completes(liar, MAE, lambda _: _passed(_means(liar, not is_worse, *young), None)) is False
    )


def completes_by_mean_scores(liar, is_better):
    return _completes(liar, F1, lambda _: _passed(_means(liar, not is_better)))


def completes_by_counts(liar, is_better):
    watch, reference = liar.pick((F1, Reference.SAME_INPUTS), ("f1 >= 0.7 for 2h", Reference.LIMIT))
    return _completes(liar, watch, lambda car: _passed(_counts(car, is_better, reference)))


def completes_by_verdicts(liar, is_good):
    return _completes(liar, liar.pick("", "mae <= 1 for 2h"), lambda _: {"is_good": is_good})


def completes_unchecked(liar, is_good):
    return _completes(liar, MAE, lambda _: {"is_good": is_good, "why": UNCHECKED})


def prefers_a_shadow(liar, is_better):
    has_counts, lie = liar.pick(True, False), Paired.from_bytes(false_pair(liar))
    pairs = {
        c: _counts(c, is_better) if has_counts else _means(liar, not is_better) for c in HONEST
    }
    status = shadows._status(best_evidence(({NAME: lie} if lie else {}) | pairs), FLEET, "f1", -1)
    return {"better": True, "worse": False}.get(status.verdict)


def _in_the_field(liar, watch, error):
    release, status, now = Release(liar, watch), FieldStatus(), datetime.fromtimestamp(0, UTC)
    window = Window(1, error, 0.05, 1.05 if watch else None).to_bytes()
    said = {"is_good": True, "recent": window, "metrics": {"mae": error}, "reports": 100}
    for cars in ([], HONEST):
        release.hear(NAME, false_state(liar))
        release.report(cars, lambda _: said)
        known = release.rollout, [], FLEET, release.records, status, now
        status = production_error.assess(
            *known, origin=Origin.model_construct(metrics={"mae": 1.0})
        )
    return status


def retrains_after_decay(liar, has_decayed):
    return _in_the_field(liar, MAE, 1.3 if has_decayed else 0.9).has_decayed


def finds_a_shortfall(liar, is_far_worse):
    return _in_the_field(liar, "", 5.0 if is_far_worse else 1.0).shortfall is not None
