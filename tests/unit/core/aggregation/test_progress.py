"""When the fleet decides that a job has stopped improving, and what wakes it."""

import json
from dataclasses import replace
from itertools import cycle, islice

import numpy as np
import pytest

from hetertrain_cloud.control.queries.evaluation_view import measurements
from hetertrain_core.aggregation.pacing.progress import JobProgress, ProgressEvidence
from hetertrain_core.learning.algorithm import window_updates
from hetertrain_core.learning.policy import SYNC_PRESETS
from hetertrain_core.learning.recipe import DAY, RECIPE
from hetertrain_core.protocol.exclusions import Exclusions
from hetertrain_core.protocol.messages import GATEWAY_ROLE, Mode, Need, News, Trained
from hetertrain_vehicle.worker.ballot import Ballot
from hetertrain_vehicle.worker.plateau import Plateau
from tests.support.builders import make_state, make_update
from tests.support.cloud.jobs.job_driver import LAYOUT, make_versions, start
from tests.support.nodes.schedule import Cell


def passes(progress, cars, losses, *, news=News.NONE, noise=0.0, is_together=False, gain=None):
    """Give each car an update for each loss or row of losses; return the verdicts after each."""
    rng, verdicts = np.random.default_rng(1), []
    for loss in losses:
        for car, own in enumerate(loss * rng.lognormal(0, noise, cars)):
            update = ProgressEvidence(str(car), 20, 5000, own, news)
            progress.on_update(update, cars, is_together=is_together)
        if gain is not None:
            progress.on_result(gain)
        verdicts.append(progress.is_settled)
    return verdicts


def settled(cars):
    progress = JobProgress()
    while not progress.is_settled:
        passes(progress, cars, [1.0])
    return progress


@pytest.mark.parametrize("loss", [1.0, 0.0, -3.0])
@pytest.mark.parametrize(("cars", "turns"), [(10, 23), (300, 5), (3000, 4)])
def test_a_larger_fleet_needs_fewer_turns_of_each_car_to_settle(cars, turns, loss):
    verdicts = passes(JobProgress(), cars, [loss] * turns)
    assert (verdicts[turns // 2 - 1], verdicts[-1]) == (False, True)


@pytest.mark.parametrize(("cars", "turns", "noise"), [(1, 1500, 0.05), (300, 30, 0.2)])
def test_slow_and_noisy_progress_is_no_plateau(cars, turns, noise):
    assert not any(passes(JobProgress(), cars, np.arange(1, turns) ** -0.15, noise=noise))


def test_a_negative_loss_that_falls_is_progress():
    assert not any(passes(JobProgress(), 300, -1 - np.arange(12) / 5))


def test_latecomers_that_begin_with_a_small_loss_do_not_keep_the_fleet_training():
    progress = JobProgress()
    passes(progress, 1, np.geomspace(1, 1e-4, 96), is_together=True)
    memorising = (0.99**n * np.array([1e-4, 1, 1, 1]) for n in range(150))
    assert passes(progress, 4, memorising, is_together=True)[-1]


@pytest.mark.parametrize("faulty", [0.5, 1.5])
@pytest.mark.parametrize(("sound", "settles"), [(1.0, True), (0.98, False)])
def test_one_faulty_car_neither_ends_a_job_nor_prolongs_it(faulty, sound, settles):
    losses = (np.array([faulty, *[sound] * 4]) ** n for n in range(40))
    assert passes(JobProgress(), 5, losses)[-1] == settles


def test_a_version_keeps_the_fleets_loss_over_a_restart(tmp_path):
    make_versions(driver := start(tmp_path), 1)
    passes(driver.turns.progress, 100, [0.5] * 5)
    make_versions(driver, 1)
    driver.close(2.0)
    (driver := start(tmp_path)).close(0.0)

    history = driver.versions.history
    rows = measurements(history, [history.row(version) | {"metrics": {}} for version in (1, 2)])
    assert [row.relative_training_loss for row in rows] == [None, 0.5]


def test_a_flood_of_one_cars_uninvited_updates_ends_no_window(tmp_path):
    driver, cars = start(tmp_path, policy=SYNC_PRESETS["sap"]), list(map(str, range(100)))
    driver.turns.steps, progress = 8, driver.turns.progress
    driver.turns.expect(cars, 0.0)
    passes(progress, 100, 0.95 ** np.arange(5))
    driver.turns.on_heartbeat(make_state("0"), 0.0)  # It takes no turns, so all its updates count.
    before = progress.window, progress.best

    for seq in range(250):
        update = make_update("0", seq, base_version=driver.machine.checkpoint.version)
        more = {"layout": LAYOUT.digest, "run_id": "run", "progress": (0.0, News.NONE)}
        driver._take_cell(replace(update, **more), float(seq))
    driver.close(250.0)

    assert (progress.window, progress.best) == before
    assert progress.sums["0"][1] >= 250


@pytest.mark.parametrize(("active", "fleet"), [(1, 1), (1, 2), (2, 4), (3, 5), (3, 100), (30, 900)])
@pytest.mark.parametrize(("loss", "news"), [(3.0, News.SOME), (1.0, News.MUCH)])
def test_a_few_benches_settle_and_wake_a_job_while_the_rest_is_parked(active, fleet, loss, news):
    progress, benches = JobProgress(), cycle(map(str, range(active)))

    def train(updates, *said):
        for node in islice(benches, updates):
            progress.on_update(ProgressEvidence(node, 8, 5000, *said), fleet, is_together=False)
        return progress.is_settled

    assert train(3 * int(window_updates(fleet, False, RECIPE.stopping) + 1), 1.0, News.NONE)
    assert not train(max(24, fleet // 2), loss, news)


@pytest.mark.parametrize("cars", [3, 5, 10])
def test_one_car_does_not_wake_a_small_fleet(cars):
    progress = settled(cars)
    for _ in range(50):
        progress.on_update(ProgressEvidence("0", 8, 5000, 9.0, News.MUCH), cars, is_together=False)
    assert progress.is_settled


def test_held_out_results_decide_once_they_have_moved():
    falling, overfitted = 0.9 ** np.arange(6), JobProgress()
    assert not any(passes(JobProgress(), 300, falling, gain=0.0))
    assert not any(passes(JobProgress(), 300, [1.0] * 9, gain=0.006))
    overfitted.on_result(0.5)
    assert passes(overfitted, 300, falling, gain=-0.1)[-1]
    overfitted.on_result(0.02)
    assert not overfitted.is_settled


@pytest.mark.parametrize("cars", [3, 300, 3000])
@pytest.mark.parametrize(
    ("loss", "news", "wakes"), [(1.5, News.SOME, True), (1.1, News.SOME, False), (3, 0, False)]
)
def test_two_dozen_turns_on_harder_data_wake_a_fleet_of_any_size(cars, loss, news, wakes):
    progress = settled(cars)
    for car in islice(cycle(range(cars)), 24):
        progress.on_update(ProgressEvidence(str(car), 8, 5000, loss, news), cars, is_together=False)
    assert progress.is_settled != wakes


def test_a_small_fleet_notices_a_jump_at_once_and_a_slow_drift_but_no_noise():
    assert passes(settled(3), 3, [3.0], news=News.SOME) == [False]
    assert not all(passes(settled(3), 3, 1.005 ** np.arange(80), news=News.SOME))
    assert all(passes(settled(3), 3, [1.05] * 80, news=News.SOME, noise=0.1))


@pytest.mark.parametrize(("renewed", "wakes"), [(30, False), (150, True)])
def test_new_data_wakes_a_job_once_half_of_the_fleet_has_it(renewed, wakes):
    progress = settled(300)
    for car in range(renewed):
        progress.on_update(
            ProgressEvidence(str(car), 8, 5000, 1.0, News.MUCH), 300, is_together=False
        )
    assert progress.is_settled != wakes


def test_the_higher_loss_of_turns_does_not_wake_a_depot():
    progress, cars = JobProgress(), cycle(map(str, range(20)))
    while not progress.is_settled:
        progress.on_update(ProgressEvidence(next(cars), 20, 5000, 1.0, 0), 20, is_together=True)
    assert all(passes(progress, 20, [1.5] * 5, news=News.SOME, is_together=True))
    assert not passes(progress, 20, [2.0], news=News.SOME, is_together=True)[-1]


def test_the_record_outlives_a_restart_but_not_a_rollback():
    plain = json.loads(json.dumps(settled(10).to_plain()))
    assert passes(JobProgress.from_plain(plain, "", RECIPE), 10, [1, 3], news=1) == [True, False]
    assert not JobProgress.from_plain(plain, "another run", RECIPE).is_settled


@pytest.mark.parametrize(("deferring", "rests"), [(1, True), (0, False)])
def test_the_verdict_passes_through_a_gateway_and_older_agents_keep_their_vote(deferring, rests):
    cloud, behind = Cell(parked=9), Cell()
    cloud.turns.steps_max = 120
    cloud.say("gateway", role=GATEWAY_ROLE, votes=(1, 1), deferring=deferring, need=None)
    assert cloud.told["gateway"].steps_max == 120
    cloud.turns.on_evidence(
        [ProgressEvidence(car, 8, 100, 1.0, News.NONE) for car in "abc" * 74], cloud.now
    )
    cloud.wait(1)
    behind.turns.follow(cloud.told["gateway"], behind.now)
    assert behind.say("a", deferring=deferring) == Mode.TURN
    assert (behind.told["a"].is_settled, behind.told["a"].steps_max) == (True, 8)
    assert bool(behind.turns.plateau_seconds(behind.now + 1)) == rests


def test_cars_that_another_job_had_meanwhile_still_notice_harder_data():
    cell = Cell()
    cell.turns.progress = settled(3)
    cell.turns.leave_out(Exclusions(elsewhere=frozenset("012")), cell.now)
    cell.wait(DAY)
    assert passes(cell.turns.progress, 3, [3.0], news=News.SOME) == [False]


def resting_car(*sizes):
    plateau = Plateau()
    for examples in sizes:
        plateau.on_data(examples, str(examples))
        plateau.on_update(examples)
    plateau.on_verdict(is_settled=True)
    return plateau


@pytest.mark.parametrize(
    ("examples", "need"), [(100, Need.NEW_DATA), (130, Need.LEARNING), (70, Need.LEARNING)]
)
def test_a_car_asks_to_train_on_much_new_or_deleted_data(examples, need):
    plateau = resting_car(100)
    plateau.on_data(examples, "second")
    assert plateau.need is need
    plateau.on_verdict(is_settled=False)
    assert plateau.is_resumed


def test_a_car_asks_to_train_when_a_full_disk_has_replaced_a_quarter_of_its_data():
    plateau = resting_car(*range(10, 1001, 10))
    for trip in range(25):
        assert plateau.need is Need.SETTLED
        plateau.on_data(1000, f"in place of {trip}")
        plateau.on_update(1000)
    assert plateau.need is Need.LEARNING


def test_a_car_acts_on_each_decay_once():
    plateau = resting_car(100)
    for decayed_at, resumes in ((0, False), (7, True), (7, False), (0, False), (5, True)):
        plateau.on_degradation(decayed_at)
        assert (plateau.need is Need.LEARNING) == plateau.is_resumed == resumes
        plateau.on_verdict(is_settled=False)
        plateau.on_update(100)
        plateau.on_verdict(is_settled=True)


def test_a_car_reports_only_a_finite_loss_relative_to_its_first():
    ballot, reported = Ballot({}, RECIPE), []
    for loss in (None, np.nan, 600.0, 200.0, np.inf, 1e300):
        ballot.on_report(Trained(steps=8, seconds=8, loss=loss), is_extra=False)
        reported.append(ballot.on_update(100))
    assert reported == [None, None, (1, News.MUCH), (0.333, 0), None, (1e9, 0)]


def test_a_car_reads_the_record_of_0_6():
    plateau = {"terms": "t", "examples": 90, "stamp": "s", "num_flat": 2, "best": 0.5}
    noted = {"plateau": plateau, "resumption": {"examples": 95, "decayed_at": 7, "level": None}}
    found = Ballot(noted, RECIPE).plateau
    found.on_data(95, "s")
    assert (found.terms, found.decayed_at, found.news) == ("t", 7, News.NONE)
