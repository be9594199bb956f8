"""Private jobs under the simulator's faults, and planted faults that its invariants must find."""

from __future__ import annotations

import json
from dataclasses import replace
from itertools import count, islice

import numpy as np
import pytest

from hetertrain._cli import main
from hetertrain_cloud.aggregator.private import driver
from hetertrain_cloud.aggregator.private.batches import ReportBatches
from hetertrain_cloud.key_holder import holder
from hetertrain_cloud.schemas.options.privacy_options import PrivacyOptions
from hetertrain_core.base.errors import SettingsError
from hetertrain_core.privacy import masking
from hetertrain_core.privacy.reports import WORD
from hetertrain_core.protocol.frames import pack
from hetertrain_core.protocol.messages import Update
from hetertrain_core.storage.inbox import Inbox
from hetertrain_lab.sim.invariants import ViolationError
from hetertrain_lab.sim.scenario import parse_scenario
from hetertrain_lab.sim.simulator import simulate
from hetertrain_lab.sim.stories.fuzz import fuzz_one, random_scenario
from hetertrain_vehicle.private import uplink
from hetertrain_vehicle.rules.privacy import PrivacyBudget

PRIVACY = {"epsilon": 4, "reports": 4, "versions": 6, "batch_min": 2}
CALM = {"name": "test", "seconds": 3000, "privacy": PRIVACY, "learning": {"parameters": 50}}
CARS = {"count": 8}
KILLS = {"crash_seconds": 40, "restart_seconds": (0.5, 2)}
TROUBLED = CALM | {
    "pace_seconds": 5,
    "vehicles": [CARS | KILLS | {"loss": 0.05, "duplication": 0.1, "roam_seconds": 60}],
    "gateways": {"count": 2} | KILLS,
    "cloud": {"crash_seconds": 10, "restart_seconds": (0.5, 2), "disk_seconds": (0.01, 1)},
    "key_holder": {"outage_share": 0.3, "answer_loss": 0.3, "answer_seconds": (0.1, 3)},
}


def run(seed=1, **changes):
    return simulate(parse_scenario(CALM | {"vehicles": [CARS]} | changes), seed)


@pytest.mark.parametrize("seed", [0, *(pytest.param(n, marks=pytest.mark.soak) for n in (1, 2))])
@pytest.mark.parametrize("gateways", [0, 2])
@pytest.mark.slow
def test_a_job_completes_within_its_budget_through_kills_of_all_parts(seed, gateways):
    result = run(seed, **TROUBLED | {"gateways": {"count": gateways} | KILLS})
    assert result.crashes > 5
    assert (result.versions, result.privacy.batches, result.updates) == (6, 6, 24)
    assert 0 < result.privacy.epsilon <= 4
    assert result.privacy.outcome


@pytest.mark.slow
def test_a_seed_replays_a_private_job_though_its_keys_are_random():
    first, again, other = (run(seed, **TROUBLED | {"seconds": 120}) for seed in (1, 1, 2))
    assert first.versions > 0
    assert (first.model_digest, first.event_digest) == (again.model_digest, again.event_digest)
    assert first.event_digest != other.event_digest


@pytest.mark.slow
def test_cars_on_short_trips_complete_a_job():
    cars = CARS | {"latency_seconds": 0.5, "schedule": {"minutes_a_day": 10}}
    result = run(seconds=10 * 86_400, vehicles=[cars])
    assert (result.versions, bool(result.privacy.outcome)) == (6, True)
    assert min(usage.starts for usage in result.vehicles.values()) > 1


@pytest.mark.slow
def test_cars_that_change_cells_faster_than_their_idle_heartbeats_complete_a_job():
    changes = {
        "seconds": 300,
        "pace_seconds": 2,
        "vehicles": [{"count": 16, "roam_seconds": 20}],
        "gateways": {"count": 2},
        "privacy": PRIVACY | {"versions": 16, "reports": 2},
    }
    result = simulate(parse_scenario(CALM | changes), 3, is_checked=False)
    assert result.versions == result.privacy.batches_planned


@pytest.mark.parametrize("part", [slice(3), pytest.param(slice(3, 15), marks=pytest.mark.soak)])
@pytest.mark.slow
def test_random_private_jobs_break_no_promise(part):
    seeds = (seed for seed in count() if random_scenario(seed).privacy)
    for seed in islice(seeds, part.start, part.stop):
        assert random_scenario(seed, ("privacy",)).privacy is None
        failure = fuzz_one(seed)
        assert failure is None, f"{failure.message}\nreplay: {failure.replay}"


def test_a_report_that_is_opened_twice_is_found(monkeypatch):
    close = ReportBatches.close
    monkeypatch.setattr(holder, "_admit", lambda *_: None)
    monkeypatch.setattr(ReportBatches, "close", lambda self, used: close(self, list(used)[1:]))
    with pytest.raises(ViolationError, match="is opened twice"):
        run()


def test_a_batch_that_is_counted_twice_is_found(monkeypatch):
    # The key holder repeats its answer, as it must.
    monkeypatch.setattr(ReportBatches, "close", lambda *_: None)
    with pytest.raises(ViolationError, match="is counted twice"):
        run()


def test_an_acknowledged_report_that_is_lost_is_found(monkeypatch):
    monkeypatch.setattr(Inbox, "all", lambda _self: [])
    with pytest.raises(ViolationError, match=r"report \d+ .*lost"):
        run(vehicles=[{"count": 3}], privacy=PRIVACY | {"vehicles": 8}, cloud={"crash_seconds": 60})


def test_a_plan_above_the_jobs_epsilon_is_found(monkeypatch):
    terms = PrivacyOptions.terms

    def generous(self, *arguments):
        return terms(self.model_copy(update={"epsilon": 8}), *arguments)

    monkeypatch.setattr(PrivacyOptions, "terms", generous)
    with pytest.raises(ViolationError, match=r"spends ε = .* of 3.9"):
        run()


def test_a_version_that_shows_too_little_epsilon_is_found(monkeypatch):
    record = driver.VersionPrivacy
    monkeypatch.setattr(driver, "VersionPrivacy", lambda **keys: record(**keys | {"epsilon": 0.0}))
    with pytest.raises(ViolationError, match="shows less ε"):
        run()


@pytest.mark.slow
def test_a_vehicle_above_its_owners_limit_is_found(monkeypatch):
    cars = [CARS | {"max_epsilon": 3}]
    assert 0 < run(vehicles=cars, seconds=300).privacy.epsilon <= 3
    monkeypatch.setattr(PrivacyBudget, "_refusal", lambda *_: "")
    with pytest.raises(ViolationError, match="its owner allows 3"):
        run(vehicles=cars)


def test_a_report_without_a_mask_is_found(monkeypatch):
    monkeypatch.setattr(masking, "mask_of", lambda _seed, size: np.zeros(size, WORD))
    with pytest.raises(ViolationError, match="is not masked"):
        run()


def test_content_that_no_budget_has_charged_is_found(monkeypatch):
    monkeypatch.setattr("hetertrain_vehicle.private.driver.pack", unmasked_update)
    with pytest.raises(ViolationError, match="no charged, masked report"):
        run()


def unmasked_update(report):
    node, seq = report.node, report.seq
    return pack(Update(node=node, seq=seq, base_version=0, examples=1, steps=1, layout=""))


def test_a_heartbeat_with_a_figure_of_the_data_is_found(monkeypatch):
    monkeypatch.setattr(uplink, "disclosed", lambda state: replace(state, metrics={"loss": 1.0}))
    with pytest.raises(ViolationError, match="discloses metrics"):
        run()


@pytest.mark.parametrize(
    ("change", "names"),
    [
        ({"privacy": {"epsilom": 4}}, "did you mean.*epsilon"),
        ({"policy": "ssgd"}, "private job cannot have policy"),
        ({"sync": {"max_lag": 1}}, "private job cannot have sync"),
        ({"key_holder": {"disk_loss": 1}}, "disk_loss"),
        ({"privacy": None, "key_holder": {"answer_loss": 0.5}}, r"key_holder needs \[privacy\]"),
        ({"privacy": None, "vehicles": [CARS | {"max_epsilon": 1}]}, "max_epsilon needs"),
    ],
)
def test_a_key_without_effect_is_refused_by_name(change, names):
    with pytest.raises(SettingsError, match=names):
        run(**change)


def test_the_command_shows_what_a_private_job_has_spent(tmp_path, capsys):
    path = tmp_path / "small.toml"
    path.write_text(
        "seconds = 600\n[[vehicles]]\ncount = 3\n[privacy]\nepsilon = 4\nbatch_min = 2\n"
        "reports = 1\n"
    )
    assert main(["simulate", str(path), "--json"]) == 0
    privacy = json.loads(capsys.readouterr().out)["results"]["privacy"]
    assert (privacy["batches"], privacy["epsilon"]) == (1, pytest.approx(4, rel=0.02))
    assert main(["simulate", str(path)]) == 0
    assert "ε spent" in capsys.readouterr().out
