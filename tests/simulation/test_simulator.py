"""The promises, in virtual time: the real drivers under crashes, losses and lost disks."""

from __future__ import annotations

import json
import sys
from dataclasses import replace

import pytest

from hetertrain._cli import main
from hetertrain_cloud.aggregator.merge.aggregator import Aggregator
from hetertrain_core.aggregation.gate import Seen
from hetertrain_core.base.errors import SettingsError
from hetertrain_core.learning.policy import SYNC_PRESETS
from hetertrain_core.link.downlink.downlink import Downlink
from hetertrain_lab.sim.fleet import SimulationResult
from hetertrain_lab.sim.invariants import ViolationError
from hetertrain_lab.sim.scenario import load_scenario, parse_scenario
from hetertrain_lab.sim.simulator import SimulatedFleet, simulate
from hetertrain_lab.sim.stories import fuzz
from hetertrain_lab.sim.stories.fuzz import fuzz_one, random_scenario
from hetertrain_vehicle.driver.saved_progress import SavedProgress
from hetertrain_vehicle.worker.unsent_work import UnsentProgress
from tests.support.processes.commands import run_program

FLEET = {
    "name": "test",
    "seconds": 20.0,
    "vehicles": [
        {
            "count": 4,
            "step_seconds": (0.1, 0.5),
            "rate_bits_per_second": (1e5, 1e7),
            "loss": 0.05,
            "duplication": 0.05,
            "reordering": 0.05,
            "outage_share": 0.2,
            "crash_seconds": 15.0,
            "disk_loss": 0.3,
        }
    ],
    "gateways": {"count": 1, "crash_seconds": 15.0},
    "cloud": {"crash_seconds": 15.0},
    "learning": {"parameters": 500},
}


def digests(result: SimulationResult) -> tuple[str, str]:
    return result.model_digest, result.event_digest


@pytest.mark.slow
def test_a_seed_gives_the_same_bytes_again_and_in_another_process() -> None:
    scenario = parse_scenario(FLEET)
    first = simulate(scenario, 1)
    assert first.crashes > 0
    program = (
        "import json; from hetertrain_lab.sim.scenario import parse_scenario;"
        "from hetertrain_lab.sim.simulator import SimulatedFleet, simulate;"
        f"SimulatedFleet.calm_seconds = {SimulatedFleet.calm_seconds};"
        f"r = simulate(parse_scenario(json.loads({json.dumps(json.dumps(FLEET))})), 1);"
        "print(r.model_digest, r.event_digest)"
    )
    done = run_program([sys.executable, "-c", program])
    assert tuple(done.stdout.split()) == digests(first), done.stderr
    assert digests(simulate(scenario, 2)) != digests(first)


@pytest.mark.parametrize("seeds", [range(3), pytest.param(range(3, 20), marks=pytest.mark.soak)])
def test_random_fleets_break_no_promise(seeds: range) -> None:
    for seed in seeds:
        failure = fuzz_one(seed)
        assert failure is None, f"{failure.message}\nreplay: {failure.replay}"


@pytest.mark.variations
@pytest.mark.slow
@pytest.mark.parametrize("drops", ["", "autonomy forms broker rules crashes tiers joins roaming"])
def test_a_gateways_work_on_a_version_that_a_power_cut_took_counts_exactly(drops: str) -> None:
    """The cloud announces versions 1 and 2, loses them, and then gets a sum that is based on 2."""
    assert fuzz_one(668, tuple(drops.split())) is None


@pytest.mark.slow
def test_an_accepted_update_survives_the_versions_that_a_power_cut_skips(tmp_path):
    """With ``max_lag = 0``, the cloud accepts an update, and restarts 32 versions further on."""
    scenario = {
        "name": "power-cut",
        "seconds": 30.0,
        "policy": "fedasync",
        "sync": {"max_lag": 0, "cut_fraction": 1.0, "cut_seconds": 2.0},
        "vehicles": [
            {"count": 2, "step_seconds": (0.2, 0.2)},
            {"count": 1, "step_seconds": (5.0, 5.0)},
        ],
        "cloud": {"crash_seconds": 8.0, "disk_seconds": (1.0, 3.0)},
    }

    def has_the_coincidence(seed):
        (folder := tmp_path / str(seed)).mkdir()
        fleet = SimulatedFleet(parse_scenario(scenario), seed, folder, is_checked=True)
        return fleet.run().versions > 32 and fleet.ledger.carried

    # About one seed in five has it, and any change to a frame's size makes those other ones.
    assert any(map(has_the_coincidence, range(5, 60)))


@pytest.mark.slow
def test_a_vehicle_may_roam_before_its_first_start():
    cars = {"count": 3, "joins_within_seconds": 4.0, "roam_seconds": 0.5}
    scenario = {"name": "late", "seconds": 6.0, "vehicles": [cars], "gateways": {"count": 2}}

    assert simulate(parse_scenario(scenario), 1).versions > 0


def test_a_random_scenario_that_crashes_says_how_to_replay_it(monkeypatch):
    monkeypatch.setattr(fuzz, "simulate", lambda *_: 1 / 0)
    with pytest.raises(ZeroDivisionError, match="replay: hetertrain simulate --fuzz 1 --seed 7"):
        fuzz_one(7)


def test_an_update_that_is_admitted_too_late_is_found(monkeypatch):
    add = Aggregator._add

    def add_as_old(self, update, delta, usual):
        return add(self, replace(update, base_version=update.base_version - 99), delta, usual)

    monkeypatch.setattr(Aggregator, "_add", add_as_old)
    with pytest.raises(ViolationError, match="over 64 late"):
        simulate(parse_scenario({"name": "late", "seconds": 5.0, "vehicles": [{"count": 8}]}), 1)


def test_minimising_a_scenario_sends_no_hostile_values(monkeypatch):
    monkeypatch.setattr(fuzz, "simulate", lambda *_: None)
    monkeypatch.setattr(
        fuzz, "_send_hostile_values", lambda seed, _: fuzz.FailedScenario(seed, (), "")
    )
    failure = fuzz.FailedScenario(fuzz.HOSTILE_EVERY - 1, (), "it needs the whole scenario")

    assert fuzz.minimise(failure) == failure


@pytest.mark.slow
@pytest.mark.variations
@pytest.mark.parametrize("policy", sorted(SYNC_PRESETS))
def test_every_policy_makes_versions_and_keeps_every_promise(policy: str) -> None:
    result = simulate(parse_scenario(FLEET | {"policy": policy}), 4)
    assert result.versions > 0


@pytest.mark.slow
def test_laggards_are_pulled_by_the_aggregator_of_their_own_cell(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    pulled, pull = set(), Downlink.pull

    def recorded(self, node, now):
        pulled.add((self.cell, node.split("-")[0]))
        return pull(self, node, now)

    monkeypatch.setattr(Downlink, "pull", recorded)
    simulate(parse_scenario(FLEET | {"sync": {"pull_lag": 1, "sync_seconds": None}}), 5)
    assert ("edge-0", "vehicle") in pulled


def forgetful(seen: Seen, key: tuple[str, int]) -> None:
    del seen, key


def test_an_update_counted_twice_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Seen, "add", forgetful)
    # Only a cloud that forgot its verdicts in a crash must tell a repetition by what it has seen.
    scenario = parse_scenario(FLEET | {"gateways": {"count": 0}, "cloud": {"crash_seconds": 3.0}})
    with pytest.raises(ViolationError, match="counted twice"):
        [simulate(scenario, seed) for seed in range(20)]


def test_progress_that_comes_back_after_a_crash_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    load = SavedProgress.load

    def careless(self: SavedProgress, layout: str, run_id: str) -> UnsentProgress | None:
        found = self.file.load()
        if found is None:
            return None
        head, _ = found
        with monkeypatch.context() as patch:
            patch.setattr(self._outbox, "found_seq", head.next_seq)
            return load(self, layout, run_id)

    monkeypatch.setattr(SavedProgress, "load", careless)
    monkeypatch.setattr(SavedProgress, "_remove", lambda _: None)
    monkeypatch.setattr("hetertrain_vehicle.driver.saved_progress.SAVE_SECONDS", 1.0)
    monkeypatch.setattr("hetertrain_core.storage.vector_file.SAVE_SECONDS", 1.0)
    troubles = {"crash_seconds": 1.0, "restart_seconds": (0.5, 1.0)}
    vehicles = [{"count": 2, "step_seconds": (0.05, 0.1)} | troubles]
    scenario = parse_scenario({"name": "test", "seconds": 60.0, "vehicles": vehicles})
    with pytest.raises(ViolationError, match=r"update \d+ .*steps"):
        [simulate(scenario, seed) for seed in range(20)]


def test_an_acknowledgement_before_the_journal_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    handle = Aggregator.handle

    def unjournalled(self, event, now, view):
        ready = handle(self, event, now, view)
        return replace(ready, persist=()) if len(ready.persist) == 1 else ready

    monkeypatch.setattr(Aggregator, "handle", unjournalled)
    rules = {"cut_fraction": 1.0, "cut_seconds": 5.0}
    changes = {"sync": rules, "cloud": {"crash_seconds": 3.0}, "gateways": {"count": 0}}
    scenario = parse_scenario(FLEET | changes)
    with pytest.raises(ViolationError):
        [simulate(scenario, seed) for seed in range(10)]


@pytest.mark.soak
@pytest.mark.usefixtures("settles_soon")
def test_real_gradients_learn_in_virtual_time() -> None:
    task = "hetertrain_lab.digits:SmallDigitsTask"
    learning = {"task": task, "labels": {"alpha": "1000"}, "learning_rate": 0.3, "target": 0.6}
    plain = {
        "name": "digits",
        "seconds": 60.0,
        "vehicles": [{"count": 4, "step_seconds": (0.05, 0.2)}],
        "learning": learning,
    }
    result = simulate(parse_scenario(plain), 1)
    assert result.reached_at is not None
    assert result.evaluations[0].metrics["accuracy"] < 0.3


@pytest.mark.parametrize(
    ("change", "names"),
    [
        ({"policy": "nonsense"}, "nonsense"),
        ({"sync": {"cut_fraktion": 0.5}}, "cut_fraktion"),
        ({"sync": {"cut_fraction": 2.0}}, "cut_fraction"),
        ({"vehicles": [{"count": -1}]}, "count"),
        ({"secconds": 3}, "secconds"),
    ],
)
def test_a_wrong_scenario_is_refused_and_the_error_names_the_key(change: dict, names: str) -> None:
    with pytest.raises(SettingsError, match=names):
        parse_scenario(FLEET | change)


def test_an_unreadable_scenario_is_a_settings_error(tmp_path) -> None:
    path = tmp_path / "bad.toml"
    path.write_bytes(b"\xff\xfe not toml")
    with pytest.raises(SettingsError, match=r"bad\.toml"):
        load_scenario(path)


def test_random_scenarios_depend_on_their_seed_alone() -> None:
    assert random_scenario(5) == random_scenario(5)
    assert random_scenario(5) != random_scenario(6)


@pytest.mark.slow
@pytest.mark.usefixtures("settles_soon")
def test_the_command_prints_one_json_object_and_writes_a_page(tmp_path, capsys) -> None:
    path = tmp_path / "small.toml"
    path.write_text("seconds = 5.0\n[[vehicles]]\ncount = 2\n", encoding="utf-8")
    page = tmp_path / "out.html"
    code = main(["simulate", str(path), "--policy", "fedasync", "--json", "--plot", str(page)])
    results = json.loads(capsys.readouterr().out)["results"]
    assert code == 0
    assert results["policy"] == "fedasync"
    assert results["versions"] > 0
    assert "staleness of updates" in page.read_text(encoding="utf-8")


@pytest.mark.slow
def test_a_failed_search_gives_a_smaller_scenario_that_replays(monkeypatch, capsys) -> None:
    monkeypatch.setattr(Seen, "add", forgetful)
    assert main(["simulate", "--fuzz", "40", "--seed", "100", "--json"]) == 1
    printed = capsys.readouterr()
    small = json.loads(printed.out)["results"]["failure"]
    assert small["drops"]
    assert f"hetertrain simulate --fuzz 1 --seed {small['seed']}" in printed.err
    assert fuzz_one(small["seed"], tuple(small["drops"])).message == small["message"]
