"""The race against Flower, on made-up images and without Flower."""

from __future__ import annotations

from dataclasses import replace
from math import inf, isfinite
from pathlib import Path

import numpy as np
import pytest

from hetertrain.errors import HetertrainError, StoreError
from hetertrain_lab.bench.harness import Bench
from hetertrain_lab.bench.rivals import Contest, _winners, compare
from hetertrain_lab.rivals import virtual
from hetertrain_lab.rivals.course import Course, Finish, Node, Referee, Work
from hetertrain_lab.rivals.learner import initial_weights
from hetertrain_lab.rivals.race import Race
from hetertrain_lab.rivals.records import recorded

LABELS = np.arange(400) % 10
DATA = (255 * np.eye(10, dtype=np.uint8)[LABELS], LABELS)
COURSE = Course((Node(0.02, 1e6), Node(0.04, 1e7)), DATA, DATA, 0.9)
MODEL_BYTES = COURSE.initial(1).nbytes


def test_the_model_has_the_documented_size() -> None:
    assert initial_weights(784, 0).size == 101_770


def test_each_ratio_is_against_flowers_best_for_it() -> None:
    found = compare(Finish(10, 2), [Finish(30, 100), Finish(90, 8), Finish()])
    assert (found["times_sooner"], found["times_fewer_bytes"]) == (3, 4)


@pytest.mark.parametrize(("ours", "theirs"), [(Finish(), Finish(1, 1)), (Finish(1, 1), Finish())])
def test_a_missed_target_gives_no_ratio(ours, theirs) -> None:
    found = compare(ours, [theirs])
    assert found["times_sooner"] is found["times_fewer_bytes"] is None


def test_a_diverged_model_reaches_no_target() -> None:
    assert not Referee(replace(COURSE, target=0.01)).is_finish(COURSE.initial(1) * np.nan, 1.0)


def test_a_virtual_round_waits_for_its_slowest_node_and_counts_both_ways() -> None:
    easy = replace(COURSE, target=0.0)
    finish = virtual.fedavg(easy, Work("steps", 50), 0.2, 1, seconds_max=60, best=Finish())
    assert finish.seconds == pytest.approx(50 * 0.04 + 8 * MODEL_BYTES / 1e7)
    assert finish.megabytes == pytest.approx(4 * MODEL_BYTES / 1e6)


def test_flower_is_tuned_for_time_and_for_bytes_apart() -> None:
    short, middle, long, longer = ((Work("steps", steps), 0.1) for steps in (1, 2, 3, 4))
    found = {longer: Finish(9, 2), middle: Finish(), long: Finish(8, 2), short: Finish(3, 50)}
    assert _winners(found) == [short, long]


def test_what_is_chosen_for_flower_reaches_the_target(tmp_path) -> None:
    contest = Contest(Bench(directory=tmp_path, is_quick=True), "equal", COURSE)
    work, rate = contest.choose_for_flower()[0]
    assert isfinite(virtual.fedavg(COURSE, work, rate, 1, seconds_max=60, best=Finish()).seconds)
    assert isfinite(contest.shared_model_seconds())


@pytest.mark.parametrize("finish", [Finish(1.0, 2.0, 1.1, 0.9), Finish()])
def test_a_finished_run_is_reused_under_its_own_key_only(tmp_path, finish) -> None:
    assert recorded(tmp_path, "a", lambda: finish) == (finish, False)
    assert recorded(tmp_path, "a", pytest.fail) == (finish, True)
    assert recorded(tmp_path, "b", Finish) == (Finish(), False)


def test_a_damaged_record_is_named(tmp_path) -> None:
    recorded(tmp_path, "a", Finish)
    next(tmp_path.rglob("*.json")).write_text("{")
    with pytest.raises(StoreError, match="damaged"):
        recorded(tmp_path, "a", Finish)


def test_a_rival_that_crashes_is_an_error_and_no_defeat(tmp_path) -> None:
    with pytest.raises(HetertrainError, match="server ended"):
        Race(COURSE, 0.2, 1, tmp_path).flower(Path("false"), Work("steps", 1), 60.0)


@pytest.mark.slow
@pytest.mark.broker
def test_our_side_finishes_in_real_processes_with_the_first_model_counted(tmp_path) -> None:
    finish = Race(COURSE, 0.2, 1, tmp_path).hetertrain(300.0)
    assert 2 * MODEL_BYTES / 1e6 < finish.megabytes < inf
    assert not list(tmp_path.rglob("*.np?"))
