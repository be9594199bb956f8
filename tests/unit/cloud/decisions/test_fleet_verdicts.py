"""How the cloud decides on a release from its vehicles' heartbeats."""

from dataclasses import replace
from itertools import product
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from hetertrain_cloud.control.releases.rollout.assigned_releases import assigned_releases
from hetertrain_cloud.control.releases.rollout.rollout import (
    KEPT,
    fill_stage,
    hear,
    step,
    to_retire,
)
from hetertrain_cloud.control.releases.rollout.rollout_state import Rollout
from hetertrain_cloud.control.releases.rollout.stage_tally import are_too_many
from hetertrain_core.protocol.messages import ReleaseState
from hetertrain_core.releases.canary.canary_period import CanaryPeriod
from hetertrain_core.releases.canary.detections import COUNTS, Detections
from hetertrain_core.releases.canary.production_error import NO_WINDOW, Window
from hetertrain_core.releases.canary.shadow import Paired, Reference
from hetertrain_core.releases.phrases import codes_of
from hetertrain_core.releases.release import RECALLED, UNCHECKED
from hetertrain_core.releases.standing import ReasonCode, Standing

DIGEST = "1" * 64
NAN = {"state": "taken_back", "is_good": False, "why": "mae was NaN or infinite in 3 of 3 reports"}


DEFAULT = {"watch": "mae <= 1.4 * current for 2h", "has_default_rule": True}


class Fleet:
    def __init__(self, size, watch="mae <= 1.05 * current for 2h", shares=(1.0,), **more):
        self.labels, self.records = {f"car-{index}": {} for index in range(size)}, {}
        names = {"name": "m-2", "job": "m", "digest": DIGEST, "frame": b"m", "labels": {}}
        rollout = Rollout(**names, shares=shares, vehicles_min=1, watch=watch, **more)
        self.rollout = fill_stage(rollout, self.labels)

    def add(self, num, *heartbeats):
        """Let ``num`` further vehicles of the stage send these heartbeats."""
        own = {}
        for now, each in enumerate(heartbeats):
            said = ReleaseState(release=DIGEST, **{"state": "in_use"} | each)
            own = hear(own, [said], {DIGEST: self.rollout}, 60.0 * now, is_online=True)
        new = [n for n in self.labels if n not in self.records and self.rollout.reaches(n)]
        self.records |= dict.fromkeys(new[:num], own[DIGEST])
        return self

    def step(self):
        found = step(self.rollout, self.labels, self.records, 0.0)
        self.rollout, self.reason = found.rollout, found.reason
        return self.rollout.state


def paired(ratio, hours=2.0, noise=0.02):
    own = Paired(ratio, 1.0, noise, 3600 * hours, 100, is_open=hours < 6)
    return {"is_good": hours >= 2 or None, "recent": NO_WINDOW + own.to_bytes()}


def unpaired(ratio):
    """Return the heartbeats of a vehicle that compares with its earlier drives."""

    def comparison(hours):
        return Paired(ratio, 1.0, 0.15 / hours**0.5, 3600 * hours, 100, Reference.EARLIER_DRIVES)

    last = {"is_good": True, "recent": Window(6, ratio, 0.1, 1.05).to_bytes()}
    if ratio > 1.8:
        last = NAN | {"why": f"mae is {ratio}, asked for is <= 1.05", "recent": NO_WINDOW}
    first = {"recent": NO_WINDOW + comparison(1).to_bytes()}
    return first, last | {"recent": last["recent"] + comparison(2).to_bytes()}


@pytest.mark.parametrize("size", [11, 300, 3000])
def test_two_broken_sensors_that_report_first_decide_nothing(size):
    fleet = Fleet(size).add(2, NAN)
    assert fleet.step() == "rolling_out"
    assert fleet.add(size, paired(0.8)).step() == "complete"


@pytest.mark.parametrize("heartbeats", [(NAN,), unpaired(9.0)])
def test_a_model_that_is_broken_everywhere_stops_after_five_of_3000(heartbeats):
    assert Fleet(3000).add(5, *heartbeats).step() == "taken_back"


@given(*[st.integers(0, 60)] * 4)
def test_further_healthy_vehicles_never_make_failures_too_many(failed, healthy, unheard, more):
    tried = failed + healthy
    is_too_many = are_too_many(failed, tried, tried + unheard)
    assert are_too_many(failed, tried + more, tried + max(unheard, more)) <= is_too_many


def test_nan_counts_against_unchecked_vehicles_too():
    fleet = Fleet(1005).add(5, paired(0.8)).add(998, {"is_good": True, "why": UNCHECKED})
    assert fleet.step() == fleet.add(2, NAN).step() == "complete"


def test_a_stage_does_not_end_before_its_failures_are_known_to_be_few():
    fleet = Fleet(100, "mae <= 1 for 2h", (0.2, 1.0)).add(4, NAN).add(10, {"is_good": True})
    assert (fleet.step(), fleet.rollout.stage) == ("rolling_out", 0)
    assert fleet.add(1, NAN).step() == "taken_back"


@pytest.mark.parametrize(("hours", "state"), [(0.02, "rolling_out"), (0.5, "taken_back")])
def test_a_worse_model_is_rolled_back_early_but_not_for_the_first_minute(hours, state):
    assert Fleet(300).add(30, paired(1.15, hours)).step() == state


@pytest.mark.parametrize(
    ("ratio", "hours", "state"),
    [(1.1, 2, "rolling_out"), (1.0, 2, "rolling_out"), (1.1, 6, "taken_back"), (1, 6, "complete")],
)
def test_an_unclear_comparison_waits_for_three_times_the_rules_time(ratio, hours, state):
    assert Fleet(5).add(5, paired(ratio, hours, noise=0.06)).step() == state


@pytest.mark.parametrize("size", [3, 5, 30])
def test_one_vehicle_neither_rejects_a_good_model_nor_saves_a_bad_one(size):
    assert Fleet(size).add(1, paired(50, 6)).add(size, paired(1, 6)).step() == "complete"
    assert Fleet(size).add(1, paired(0, 6)).add(size, paired(1.15, 6)).step() == "taken_back"


def test_comparisons_with_earlier_drives_are_pooled():
    assert Fleet(30).add(10, *unpaired(1.15)).add(20, *unpaired(0.92)).step() == "complete"
    fleet = Fleet(30).add(20, *unpaired(1.25)).add(10, *unpaired(1.0))
    assert fleet.step() == "taken_back"
    assert "weather" in fleet.reason


def test_pairs_outweigh_earlier_drives_in_the_cold():
    assert Fleet(30).add(24, *unpaired(1.2)).add(6, paired(0.9)).step() == "complete"


@pytest.mark.parametrize(("seconds", "counts"), [(30, False), (7200, True)])
def test_a_shadows_pairs_count_only_if_they_lasted_the_rules_time(seconds, counts):
    shadow = {"state": "shadow", "recent": Paired(1, 1, 0, seconds, 30).to_bytes()}
    fleet = Fleet(1).add(1, shadow, {"is_good": True})
    assert (fleet.records["car-0"].comparison(fleet.rollout.rule) is not None) == counts


@pytest.mark.parametrize(("ratio", "state"), [(1.15, "complete"), (9.0, "taken_back")])
def test_stored_rollbacks_for_narrow_misses_are_no_failures(ratio, state):
    fleet = Fleet(30).add(10, NAN).add(20, *unpaired(0.92))
    stored = Paired(ratio, 1.0, 0.105, 7200, 0, Reference.PHRASE).to_bytes()
    for node in list(fleet.records)[:10]:
        fleet.records[node] = replace(fleet.records[node], paired=stored)
    assert fleet.step() == state


def detector(watch, new, old):
    """Return the heartbeat after seven hours with these true positives, alarms and misses each."""
    trial, manifest = CanaryPeriod(), SimpleNamespace(watch=watch, reports=3)
    for _ in range(7):
        trial.pass_time(3600)
        trial.add(dict(zip(COUNTS, new, strict=True)) | {"f1": float("nan")}, "f1")
        trial.add_pair(dict(zip(COUNTS, zip(new, old, strict=True), strict=True)), "f1")
        trial.is_good = trial.judge(manifest, CanaryPeriod()).is_good
    return {"is_good": trial.is_good, "recent": NO_WINDOW + bytes.fromhex(trial.shown)}


@pytest.mark.parametrize("watch", ["f1 >= 0.95 * current for 2h", "f1 >= 0.7 for 2h"])
@pytest.mark.parametrize(("num_alarming", "state"), [(1, "complete"), (7, "taken_back")])
def test_false_alarms_without_events_count_unless_one_vehicle_has_all(watch, num_alarming, state):
    fleet = Fleet(10, watch).add(3, detector(watch, (10, 0, 0), (9, 0, 1)))
    fleet.add(num_alarming, detector(watch, (0, 200, 0), (0, 0, 0)))
    assert fleet.add(7, detector(watch, (0, 0, 0), (0, 1, 0))).step() == state


def counted(new, old):
    own = Paired(0, 0, 0, 6 * 3600, 100).counted(Detections(*new), Detections(*old))
    return {"is_good": True, "recent": NO_WINDOW + own.to_bytes()}


@pytest.mark.variations
@pytest.mark.parametrize("num", [1, 5])
@pytest.mark.parametrize("claim", [((0, 0), (0, 0)), ((1, 9000), (1, 0)), ((1, 0), (1, 9000))])
@pytest.mark.parametrize(("ratio", "state"), [(0.8, "complete"), (1.2, "taken_back")])
def test_five_of_1000_decide_nothing_by_attaching_counts_or_pairs(num, claim, ratio, state):
    f1, quiet = "f1 >= 0.95 * current for 2h", counted((0, 0), (0, 0))
    rare = counted((10, 10 * ratio**4), (10, 10))
    fleets = (
        Fleet(1000).add(1000 - num, paired(ratio, 6)),
        Fleet(1000).add(1000 - num, *unpaired(ratio)),
        Fleet(1000, f1).add(1000 - num, paired(1 / ratio, 6)),
        Fleet(1000, f1).add(30, rare).add(970 - num, quiet),
    )
    assert [each.add(num, counted(*claim)).step() for each in fleets] == [state] * 4


@pytest.mark.parametrize("watch", ["", "mae <= 1.05 * current for 2h"])
def test_no_first_heartbeat_ends_a_stage_of_ten(watch):
    for state, is_good, code in product(Standing, (None, True, False), (0, *ReasonCode)):
        said = {"state": state, "is_good": is_good, "codes": int(code)}
        assert Fleet(10, watch).add(1, said).step() == "rolling_out", said


def test_two_vehicles_that_remember_a_rollback_repeat_it():
    assert Fleet(100).add(2, {"state": "refused", "why": RECALLED}).step() == "taken_back"


def test_counts_mean_nothing_to_a_rule_on_a_mean():
    assert Fleet(5).add(4, paired(0.8, 6)).add(1, counted((0, 0), (0, 0))).step() == "complete"


def test_discarded_shadows_do_not_retire_a_recall():
    recalled = replace(Fleet(1).rollout, state="taken_back")
    shadow = replace(recalled, frame=b"", shadow_frame=b"m")
    assert list(to_retire([*[shadow] * (KEPT + 1), recalled])) == [shadow]


def test_codes_outrank_phrases_and_unknown_ones_are_ignored():
    why = f"failed: no space; {RECALLED}"
    assert codes_of(why) == ReasonCode.FAILED | ReasonCode.RECALLED
    assert codes_of(why, int(ReasonCode.SILENT) + (1 << 40)) == ReasonCode.SILENT


@pytest.mark.parametrize(("num", "state"), [(1, "complete"), (20, "taken_back")])
def test_a_narrow_miss_counts_only_if_it_is_no_accident_of_a_few_vehicles(num, state):
    fleet = Fleet(5 * num)
    for ratio in (0.94, 1.0, 1.06, 1.14, 1.2):
        fleet.add(num, paired(ratio, 6))
    assert fleet.step() == state


@pytest.mark.parametrize("heartbeats", [(paired(1.28, 6),), unpaired(1.28)])
def test_a_parked_vehicle_is_no_evidence_for_a_bad_model(heartbeats):
    assert Fleet(2).add(1, *heartbeats).step() == "taken_back"


@pytest.mark.parametrize(("old", "new"), [(1.8, 1.0), (0.8, 1.15)])
def test_five_vehicles_first_minutes_of_pairs_do_not_outvote_the_rest(old, new):
    assert Fleet(45).add(40, *unpaired(old)).add(5, paired(new, 0.1)).step() == "rolling_out"


def test_no_healthy_vehicle_turns_a_few_gross_misses_into_a_rollback():
    fleet = Fleet(30).add(5, paired(5.0) | NAN | {"why": "mae is 5, asked for is <= 1.05"})
    assert {fleet.add(1, paired(1.0)).step() for _ in range(25)} == {"rolling_out", "complete"}


@pytest.mark.parametrize("watch", ["f1 >= 0.95 * current for 2h", "f1 >= 0.7 for 2h"])
def test_a_detector_is_not_judged_without_events(watch):
    fleet = Fleet(10, watch).add(10, detector(watch, (0, 0, 0), (0, 0, 0)))
    assert (fleet.step(), "true positive" in fleet.reason) == ("rolling_out", True)


def test_a_pass_that_leaves_the_decision_to_the_fleet_needs_its_figures():
    said = {"is_good": True, "why": "f1 is 0.5, asked for is >= 0.7; the fleet decides"}
    fleet = Fleet(3, "f1 >= 0.7 for 2h").add(3, said)
    assert (fleet.step(), "without finite metrics" in fleet.reason) == ("rolling_out", True)


def test_one_vehicles_huge_numbers_decide_nothing():
    fleet = Fleet(30).add(1, {"recent": NO_WINDOW + Paired(3e38, -3e38, 0, 7200, 9).to_bytes()})
    assert fleet.add(2, *unpaired(1.06)).add(27, *unpaired(0.8)).step() == "complete"


@pytest.mark.parametrize("num_undefined", [20, 30])
def test_a_pass_whose_comparison_is_not_finite_ends_no_stage(num_undefined):
    fleet = Fleet(30).add(num_undefined, paired(float("nan"), 6)).add(10, paired(0.9, 6))
    assert (fleet.step(), "finite" in fleet.reason) == ("rolling_out", True)


@pytest.mark.parametrize(("ratio", "state"), [(0.9, "complete"), (1.3, "taken_back")])
def test_a_failed_shadow_does_not_hide_its_canary_period(ratio, state):
    shadow = {"state": "shadow", "recent": Paired(float("nan"), 1, 0, 9000, 30).to_bytes()}
    assert Fleet(5).add(5, shadow, *unpaired(ratio)).step() == state


@pytest.mark.parametrize("is_default", [True, False])
@pytest.mark.parametrize(
    ("new", "old", "state"),
    [
        ((0, 0), (0, 0), "rolling_out"),
        ((1, 0), (1, 0), "rolling_out"),
        ((2, 2), (3, 1), "rolling_out"),
        ((80, 40), (80, 40), "complete"),
        ((60, 80), (80, 40), "taken_back"),
    ],
)
def test_a_detector_completes_only_once_its_counts_exclude_twice_the_error(
    new, old, state, is_default
):
    fleet = Fleet(3, "f1 >= 0.9 * current for 2h", has_default_rule=is_default)
    assert fleet.add(3, counted(new, old)).step() == state


@pytest.mark.parametrize(("noise", "state"), [(0.6, "rolling_out"), (0.06, "complete")])
def test_noisy_errors_do_not_pass_because_their_time_is_over(noise, state):
    assert Fleet(3, **DEFAULT).add(3, paired(1.2 if noise > 0.5 else 1, 6, noise)).step() == state


def test_too_little_evidence_holds_up_only_the_last_stage():
    fleet = Fleet(6, shares=(0.5, 1.0), **DEFAULT).add(3, paired(1, 6, noise=0.9))
    assert (fleet.step(), fleet.rollout.stage) == ("rolling_out", 1)
    assert fleet.add(3, paired(1, 6, noise=0.9)).step() == "rolling_out"


@pytest.mark.parametrize(
    ("third", "state"),
    [
        (None, "rolling_out"),
        ({"why": "3 of 20 reports of mae"}, "rolling_out"),
        (paired(2, 0.5), "rolling_out"),
        (paired(2, 6) | NAN | {"why": "mae is 2, asked for is <= 1.4"}, "rolling_out"),
        (paired(1, 0.5), "complete"),
        ({"is_good": True, "why": UNCHECKED}, "complete"),
        ({"state": "undisclosed"}, "complete"),
    ],
)
def test_two_sensors_that_may_be_broken_complete_no_release_for_three_cars(third, state):
    fleet = Fleet(3, **DEFAULT).add(2, paired(1, 6))
    assert (fleet.add(1, third) if third else fleet).step() == state


@pytest.mark.parametrize("size", [1, 2])
def test_a_fleet_of_one_or_two_completes_by_its_own_evidence(size):
    assert Fleet(size, **DEFAULT).add(size, paired(1, 6)).step() == "complete"


@pytest.mark.parametrize(
    ("hours", "noise", "is_asked"), [(6, 0.9, True), (2, 0.9, False), (6, 0.02, False)]
)
def test_a_vehicle_is_asked_to_go_on_only_if_it_has_stopped_too_soon(hours, noise, is_asked):
    fleet = Fleet(3, **DEFAULT).add(3, paired(1, hours, noise))
    fleet.step()
    order = assigned_releases("car-0", {}, [fleet.rollout], {DIGEST: fleet.records["car-0"]})
    assert order.unproven == [fleet.rollout] * is_asked


def failed_at(ratio):
    return paired(ratio, 6) | NAN | {"why": f"mae is {ratio}, asked for is <= 1.4"}


def test_three_sound_cars_outvote_one_that_has_failed():
    assert Fleet(4, **DEFAULT).add(1, failed_at(1.8)).add(3, paired(1, 6)).step() == "complete"


def test_an_absurd_error_is_not_the_third_comparison():
    fleet = Fleet(4, **DEFAULT).add(2, paired(1, 6)).add(1, failed_at(6))
    assert fleet.step() == "rolling_out"


def test_a_release_that_meets_a_lenient_rule_completes():
    fleet = Fleet(3, "mae <= 1.5 * current for 2h").add(3, paired(1.45, 6, noise=0.001))
    assert fleet.step() == "complete"


def test_cars_without_any_error_hold_up_no_release():
    def both(error):
        own = Paired(error, error, error / 50, 6 * 3600, 100)
        return {"is_good": True, "recent": NO_WINDOW + own.to_bytes()}

    assert Fleet(3, **DEFAULT).add(2, both(0.0)).add(1, both(0.01)).step() == "complete"


def test_a_lenient_default_rule_does_not_lower_the_evidence_that_is_needed():
    fleet = Fleet(3, "f1 >= 0.6 * current for 2h", has_default_rule=True)
    assert fleet.add(3, counted((8, 4), (8, 4))).step() == "rolling_out"
