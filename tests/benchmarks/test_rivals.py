"""The race against Flower and FLARE, on made-up images and without either."""

from __future__ import annotations

from dataclasses import replace
from itertools import islice
from math import inf, isfinite
from pathlib import Path

import numpy as np
import pytest

from hetertrain import _cli
from hetertrain_bench.harness import Bench, tables
from hetertrain_bench.learning import rivals
from hetertrain_bench.learning.rivals import Contest, compare
from hetertrain_bench.rivals import environment, simulated, tuned, tuning, virtual, virtual_flare
from hetertrain_bench.rivals.course import (
    FLARE_SCHEMES,
    FLEETS,
    Course,
    Finish,
    Node,
    Referee,
    Setting,
    server_of,
)
from hetertrain_bench.rivals.learner import initial_weights, is_right
from hetertrain_bench.rivals.race import Race
from hetertrain_bench.rivals.records import recorded
from hetertrain_bench.rivals.search import Found, search
from hetertrain_core.base.errors import HetertrainError, StoreError

LABELS = np.arange(400) % 10
DATA = (255 * np.eye(10, dtype=np.uint8)[LABELS], LABELS)
COURSE = Course((Node(0.02, 1e6), Node(0.04, 1e7, 0.5)), DATA, DATA, 0.9)
MODEL_BYTES = COURSE.initial(1).nbytes
FEDAVG = Setting("FedAvg", {"learning_rate": 0.2, "round_steps": 50})
SAP = Setting("sap", {"learning_rate": 0.2})
FEDBUFF = Setting("fedbuff", tuning.FEDBUFF)
SIDES = {
    "hetertrain": [Finish(10, 2)],
    "FedAvg": [Finish(60, 200)],
    "FedAvgM": [Finish(30, 100, round_slowdown=1.2)],
    "FedAdam": [Finish()],
    "leanest": [Finish(90, 8)],
    "fedbuff": [Finish(20, 4)],
}


def ratios(**changes: list[Finish]) -> dict[str, float | None]:
    return {k: v for k, v in compare(SIDES | changes).items() if k.startswith("times_")}


def test_the_model_has_the_documented_size() -> None:
    assert initial_weights(784, 0).size == 101_770


def test_far_is_mixed_with_round_trips_that_follow_neither_processors_nor_links() -> None:
    far = FLEETS["far"]
    assert tuple(replace(node, round_trip_seconds=0.0) for node in far) == FLEETS["mixed"]
    values = np.array([(n.round_trip_seconds, n.step_seconds, n.bits_per_second) for n in far])
    assert (values[:, 0].min(), values[:, 0].max()) == pytest.approx((0.1, 1.5))
    assert np.abs(np.corrcoef(np.log(values).T)[0, 1:]).max() < 0.3


def test_each_ratio_is_against_the_baseline_that_it_names() -> None:
    assert ratios() == {
        "times_sooner_than_fastest_peer": 3,
        "times_sooner_than_fastest_planned": 2.5,
        "times_fewer_bytes_than_fastest_peer": 50,
        "times_sooner": 3,
        "times_sooner_than_planned": 2.5,
        "times_sooner_than_fedavg": 6,
        "times_sooner_than_fedbuff": 2,
        "times_fewer_bytes": 4,
        "times_fewer_bytes_than_soonest": 50,
    }


@pytest.mark.parametrize(
    ("flare", "expected"),
    [
        (Finish(24, 6, round_slowdown=1.5), ["flare", 2.4, 1.6, 3]),
        (Finish(40, 6, round_slowdown=2.0), ["flower", 3, 2, 50]),
        (Finish(), ["flower", 3, 2.5, 50]),
    ],
)
def test_the_fastest_peer_is_flare_or_flower_and_flowers_figures_stay(flare, expected) -> None:
    found, without = compare(SIDES | {"flare": [flare]}), compare(SIDES)
    assert [value for name, value in found.items() if "fastest" in name] == expected
    changed = {name for name in found if found[name] != without[name] and "fastest" not in name}
    assert changed <= {"flare_seconds", "flare_megabytes", "unfinished_runs"}


def test_our_unfinished_runs_count_against_us() -> None:
    assert ratios(hetertrain=[Finish(1, 1), Finish(), Finish(30, 8)])["times_sooner"] == 1
    assert set(ratios(hetertrain=[Finish(1, 1), Finish(), Finish()]).values()) == {None}


def test_an_unfinished_baseline_gives_no_ratio_and_is_counted() -> None:
    found = compare(SIDES | {"leanest": [Finish()], "FedAvg": [Finish()]})
    assert found["times_fewer_bytes"] is found["times_sooner_than_fedavg"] is None
    assert found["unfinished_runs"] == 3


def test_a_diverged_model_reaches_no_target() -> None:
    assert not Referee(replace(COURSE, target=0.01)).is_finish(COURSE.initial(1) * np.nan, 1.0)


def test_the_referee_stops_early_without_changing_a_verdict(monkeypatch) -> None:
    monkeypatch.setattr("hetertrain_bench.rivals.course.SCORED_IMAGES", 7)
    weights = COURSE.initial(1)
    accuracy = is_right(weights, COURSE.test_pixels, LABELS).mean()
    assert Referee(replace(COURSE, target=accuracy)).is_finish(weights, 1.0)
    assert not Referee(replace(COURSE, target=accuracy + 0.001)).is_finish(weights, 1.0)


def test_a_virtual_round_waits_for_its_slowest_node_and_its_round_trip() -> None:
    one_way = 8 * MODEL_BYTES / 1e7 + 0.25
    finish = virtual.flower(COURSE, FEDAVG.changed(round_steps=1), 1, 60)
    rounds = round(finish.megabytes * 1e6 / (4 * MODEL_BYTES), 6)
    assert rounds > 1
    assert rounds.is_integer()
    # The clock starts after the first download.
    assert finish.seconds == pytest.approx(rounds * (0.04 + 2 * one_way) - one_way)


def test_a_deadline_leaves_room_for_transfers_and_the_round_trip() -> None:
    setting = Setting("FedAvg", {"deadline_seconds": 5})
    assert setting.round_steps(Node(0.1, 8e6, 1.0), 1_000_000) == 20
    assert setting.round_steps(Node(0.1, 1e6), 1_000_000) == 1


def test_a_search_for_bytes_counts_a_share_of_the_last_round() -> None:
    setting = FEDAVG.changed(round_steps=1)
    course = replace(COURSE, nodes=(Node(0.02, 1e6, 1.0),) * 2)  # Each round is scored.
    whole = virtual.flower(course, setting, 1, 60).megabytes
    share = virtual.flower_bytes(course, setting, 1, 60, inf).megabytes
    assert whole - 4 * MODEL_BYTES / 1e6 < share <= whole
    assert virtual.flower_bytes(course, setting, 1, 60, 0.0) == Finish()


@pytest.mark.parametrize(
    ("setting", "expected"),
    [
        (Setting("FedAvg", {}), [0.8, -0.2]),
        (Setting("FedAvgM", {"server_momentum": 0.7, "server_learning_rate": 2.0}), [0.902, -0.25]),
        (
            Setting("FedAvgM", {"server_momentum": 0.0, "server_learning_rate": 1.4}),
            [0.8656, 0.008],
        ),
        (
            Setting("FedAdam", {"eta": 0.05, "tau": 0.001, "beta_1": 0.7, "beta_2": 0.99}),
            [0.873444, -0.864617],
        ),
    ],
    ids=repr,
)
def test_a_virtual_server_computes_what_flower_does(setting, expected) -> None:
    """The expected values are from ``aggregate_fit`` of Flower 1.42.0."""
    server = server_of(np.float32([1.0, -1.0]))
    for number, mean in enumerate(([0.9, -0.5], [0.7, -0.6], [0.8, -0.2]), 1):
        server.receive("node", np.float32(mean), server.model)
        server.step(virtual.step_rule(setting, number))
    assert server.model.vector.dtype == np.float32
    assert server.model.vector == pytest.approx(expected, abs=1e-5)


@pytest.mark.parametrize(
    ("scheme", "values", "expected"),
    [
        (
            "FedOptAdam",
            {"eta": 0.02, "tau": 1e-4, "beta_1": 0.7, "beta_2": 0.99},
            [0.957326, -0.96127],
        ),
        ("FedOptSGD", {"server_learning_rate": 2.0, "server_momentum": 0.7}, [0.16982, 1.3815]),
    ],
)
def test_a_virtual_optimizer_computes_what_flare_does(scheme, values, expected) -> None:
    """The expected values are from ``server_update`` of FLARE 2.9.0."""
    setting = Setting(scheme, values | {"server_decay": 0.9})
    server = server_of(np.float32([1.0, -1.0]))
    for number, delta in enumerate(([-0.1, 0.5], [-0.2, -0.1], [0.1, 0.4]), 1):
        server.add("node", np.float32(delta))
        server.step(virtual_flare.step_rule(setting, number))
    assert server.model.vector.dtype == np.float32
    assert server.model.vector == pytest.approx(expected, abs=1e-5)


def test_a_virtual_filter_delivers_what_flares_does() -> None:
    """The expected values are from the quantiser and dequantiser of FLARE 2.9.0."""
    vector = np.linspace(-1, 1, initial_weights(1, 0).size, dtype=np.float32) ** 3
    arrived, num_bytes = virtual_flare.filtered(vector, 8)
    assert arrived[[5, 200, 700]] == pytest.approx([-0.980164, -0.407336, -0.001123], abs=1e-6)
    assert num_bytes == pytest.approx(703, abs=10)
    assert virtual_flare.filtered(vector, 16)[1] == vector.nbytes / 2


@pytest.mark.parametrize(
    ("scheme", "values", "expected"),
    [
        (
            "Scaffold",
            {"by_steps": 0, "bits_down": 32, "bits_up": 32},
            [0.00018, -0.07386, -0.06003],
        ),
        (
            "EdgeFedBuff",
            {"buffer_updates": 2, "server_rate": 1.4, "staleness_weight": 1},
            [0.08952, -0.01763, -0.1164],
        ),
    ],
)
def test_a_virtual_recipe_makes_the_third_model_that_flare_does(scheme, values, expected) -> None:
    """The expected values are from FLARE 2.9.0's SCAFFOLD helper and ``BuffModelManager``."""
    setting = Setting(scheme, values | {"learning_rate": 0.2, "round_steps": 5})
    *_, (_, weights) = islice(virtual_flare.models(COURSE, setting, 1), 3)
    assert weights[-3:] == pytest.approx(expected, abs=1e-4)


@pytest.mark.parametrize("scheme", FLARE_SCHEMES)
def test_each_of_flares_recipes_trains_until_the_target_or_the_limit(scheme) -> None:
    setting = Setting(scheme, tuning.FLARE_STARTS[scheme])
    finish = virtual_flare.flare(COURSE, setting, 1, 60)
    assert finish.seconds < 60
    assert virtual_flare.flare(COURSE, setting, 1, finish.seconds / 2) == Finish()


def test_a_filter_leaves_time_for_more_steps() -> None:
    def steps(scheme: str, bits: int) -> int:
        setting = Setting(scheme, {"deadline_seconds": 5, "bits_down": bits, "bits_up": bits})
        return setting.round_steps(Node(0.1, 8e6), 1_000_000)

    assert [steps("FedOptAdam", 32), steps("FedOptAdam", 16), steps("Scaffold", 16)] == [30, 40, 20]


def test_each_stored_value_is_one_that_a_search_can_find() -> None:
    for setting in (each for sides in tuned.SETTINGS.values() for each in sides.values()):
        ladders = tuning.FLARE_LADDERS if setting.is_flare else tuning.LADDERS
        assert all(value in ladders[name] for name, value in setting.values.items()), setting


def test_only_this_benchmark_takes_the_flag_to_tune(capsys, monkeypatch) -> None:
    monkeypatch.setattr(rivals, "run", lambda bench: {"is_tuning": bench.is_tuning})
    assert _cli.main(["bench", "rivals", "--tune", "--json"]) == 0
    assert '"is_tuning": true' in capsys.readouterr().out
    assert _cli.main(["bench", "tables", "--tune"]) != 0
    assert "--race' take --tune" in capsys.readouterr().err


def test_a_peer_that_cannot_be_installed_is_named_with_its_log(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr("sys.executable", "false")
    with pytest.raises(HetertrainError, match=r"FLARE could not be installed: see .*install\.log"):
        environment.flare_python(tmp_path)
    assert not list(tmp_path.glob("*/installed"))


def test_a_search_climbs_each_ladder_and_names_an_edge() -> None:
    def cost(setting: Setting, _seed: int, _limit: float) -> float:
        return 10 + (setting.values["a"] - 2) ** 2 - setting.values["b"]

    found = search(Setting("", {"a": 4, "b": 0}), {"a": range(6), "b": range(3)}, (1, 2), cost)
    assert (found.setting.values, found.cost, found.edges) == ({"a": 2, "b": 2}, 8, ("b",))


@pytest.mark.parametrize("start", [0, 1])
def test_a_setting_that_misses_the_target_on_one_seed_never_wins(start) -> None:
    def cost(setting: Setting, seed: int, _limit: float) -> float:
        return 100 if setting.values["a"] else (1, inf)[seed - 1]

    found = search(Setting("", {"a": start}), {"a": (0, 1)}, (1, 2), cost)
    assert found.setting.values == {"a": 1}


def test_a_candidate_that_is_behind_on_one_seed_gets_no_other() -> None:
    calls = []

    def cost(setting: Setting, seed: int, limit: float) -> float:
        calls.append((setting.values["a"], seed, limit))
        return 10 + 10 * setting.values["a"]

    search(Setting("", {"a": 0}), {"a": (0, 1)}, (1, 2), cost)
    assert calls[2:] == [(1, 1, pytest.approx(10.5))]


@pytest.mark.parametrize("setting", [SAP, FEDBUFF], ids=repr)
def test_the_simulator_trains_the_learner_until_the_target_or_the_limit(setting) -> None:
    finish = simulated.policy(COURSE, setting, 1, 60)
    assert finish.seconds < 60
    assert simulated.policy(COURSE, setting, 1, finish.seconds / 2) == Finish()


@pytest.fixture
def ran(monkeypatch) -> dict[str, set[str]]:
    """Replace all trials and races, and collect the schemes that ran in each kind of time."""
    schemes: dict[str, set[str]] = {"virtual": set(), "real": set()}

    def trial(_course: Course, setting: Setting, *_: float) -> Finish:
        schemes["virtual"].add(setting.scheme)
        return Finish(10.0, 5.0)

    def race(self: Race, *_: object) -> Finish:
        schemes["real"].add(self._setting.scheme)
        return Finish(5.0 if self._setting.is_flare else 10.0, 5.0)

    def flower(self: Race, _python: Path, _seconds: float, await_start) -> Finish:
        await_start()
        return race(self)

    for name in ("flower", "flower_bytes", "shared_model"):
        monkeypatch.setattr(virtual, name, trial)
    monkeypatch.setattr(virtual_flare, "flare", trial)
    monkeypatch.setattr(simulated, "policy", trial)
    monkeypatch.setattr(Race, "flower", flower)
    monkeypatch.setattr(Race, "flare", race)
    monkeypatch.setattr(Race, "hetertrain", race)
    monkeypatch.setattr(rivals, "STAGGER_SECONDS", 0.0)
    monkeypatch.setattr(rivals, "flower_python", Path)
    monkeypatch.setattr(rivals, "flare_python", Path)
    monkeypatch.setattr(rivals, "fashion", lambda _part: DATA)
    return schemes


def test_each_benchmark_races_every_side_again_and_tunes_no_baseline(tmp_path, ran) -> None:
    bench = Bench(directory=tmp_path)
    assert rivals.baselines(bench)["mixed"]["times_sooner"] is None
    assert "sap" not in ran["real"]
    ran["real"].clear()
    results = rivals.run(bench)

    assert ran["real"] == {*tuning.STRATEGIES, "FedOptAdam", "fedbuff", "sap"}
    assert ran["virtual"] == {"sap", "shared"}
    assert {row["seed"] for row in results["runs"]}.isdisjoint(tuning.SEEDS)
    assert not any(row["reused"] for row in results["runs"])
    assert [results[fleet]["times_sooner"] for fleet in FLEETS] == [1, 1, 1]
    assert [results[fleet]["times_sooner_than_fastest_peer"] for fleet in FLEETS] == [0.5, 1, 1]
    assert tables("rivals", results)


@pytest.mark.slow
def test_tuning_tries_every_baseline_and_its_trials_are_reused(tmp_path, ran) -> None:
    bench = Bench(directory=tmp_path, is_tuning=True, seeds=(21,))
    results = rivals.baselines(bench, ["mixed"])
    assert ran["virtual"] == {*tuning.STRATEGIES, *FLARE_SCHEMES, "fedbuff", "shared"}
    assert [row["virtual_seconds"] for row in results["flare_tuning"]] == [10] * len(FLARE_SCHEMES)
    ran["virtual"].clear()
    assert rivals.baselines(bench, ["mixed"]) == results
    assert not ran["virtual"]


@pytest.mark.usefixtures("ran")
def test_a_slower_recipe_never_races_in_place_of_flares_soonest(tmp_path, monkeypatch) -> None:
    def trial(_course: Course, setting: Setting, *_: float) -> Finish:
        return Finish(1.0 if setting.scheme == "Scaffold" else 2.0)

    monkeypatch.setattr(virtual_flare, "flare", trial)
    with pytest.raises(HetertrainError, match="soonest with Scaffold"):
        rivals.run(Bench(directory=tmp_path, is_quick=True))


def test_a_race_that_fails_ends_those_that_wait_for_it(tmp_path, monkeypatch) -> None:
    def flower(self: Race, _python: Path, _seconds: float, await_start) -> Finish:
        if self._seed == rivals.SEEDS[-1]:
            raise HetertrainError("server ended")
        await_start()
        return Finish(1.0, 1.0)

    monkeypatch.setattr(Race, "flower", flower)
    monkeypatch.setattr(rivals, "flower_python", Path)
    side = rivals.Side("mixed", "FedAvg", Found(FEDAVG.changed(round_steps=500), (1.0,), 1, ()))
    with pytest.raises(HetertrainError, match="server ended"):
        Contest(Bench(directory=tmp_path), {"mixed": COURSE}).race_sides([side])
    assert not side.finishes


def test_a_shared_model_reaches_the_target(tmp_path) -> None:
    contest = Contest(Bench(directory=tmp_path, is_quick=True), {"equal": COURSE})
    assert isfinite(contest.shared_model_seconds("equal"))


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


@pytest.mark.parametrize("peer", [Race.flower, Race.flare])
def test_a_rival_that_crashes_is_an_error_and_no_defeat(tmp_path, peer) -> None:
    with pytest.raises(HetertrainError, match="server ended"):
        peer(Race(COURSE, FEDAVG, 1, tmp_path), Path("false"), 60.0)


@pytest.mark.slow
@pytest.mark.broker
@pytest.mark.parametrize("setting", [SAP, FEDBUFF], ids=repr)
def test_our_policies_finish_in_real_processes_with_the_first_model_counted(
    tmp_path, setting
) -> None:
    finish = Race(COURSE, setting, 1, tmp_path).hetertrain(300.0)
    assert 2 * MODEL_BYTES / 1e6 < finish.megabytes < inf
    assert not list(tmp_path.rglob("*.np?"))
