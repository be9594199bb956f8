"""The owner's yearly budget and witness, and the defaults that enrolment makes safe."""

from __future__ import annotations

import argparse
import shutil
from datetime import UTC, datetime

import msgpack
import numpy as np
import pytest

from hetertrain_core.base import config
from hetertrain_core.base.logging import silent_logger
from hetertrain_core.storage.ledger import MemoryLedger
from hetertrain_vehicle.rules.budgets import BudgetLedger
from hetertrain_vehicle.rules.privacy import PrivacyBudget, PrivacyRules
from hetertrain_vehicle.settings import BUDGET_SETTINGS, VehicleSettings
from tests.support.privacy.key_holder import SCOPE, holder, terms

KEYS, DAY = holder(), 86_400.0
PIN = {"key_holder_fingerprint": KEYS.fingerprint}
START = datetime(2027, 3, 1, tzinfo=UTC).timestamp()
PLANS = [KEYS.make_plan(terms(reports=1, instance=str(number))) for number in range(3)]


class Owner:
    """A ledger under a clock that the test sets. Each of ``PLANS`` costs ε = 4."""

    def __init__(self, **rules) -> None:
        self.store, self.now, self.rules = MemoryLedger(), START, rules

    @property
    def budget(self) -> PrivacyBudget:
        return PrivacyBudget(self.store, "a", PrivacyRules(**self.rules), lambda: self.now)

    def spend(self, number: int) -> None:
        self.budget.report(PLANS[number], SCOPE, np.ones(8))
        self.budget.settle(PLANS[number].digest, 1)

    def refusal(self, number: int, days: float) -> str:
        self.now = START + days * DAY
        self.budget.balance()
        return self.budget.refusal(PLANS[number], SCOPE)


def test_a_yearly_budget_returns_a_year_after_it_was_spent_and_a_lifetime_budget_never():
    owner = Owner(max_epsilon_per_year=4, max_epsilon=6)
    assert owner.budget.balance().left == 4
    owner.spend(0)
    assert owner.budget.balance().left < 0.01
    assert "ε = 4 a year" in owner.refusal(1, days=364)
    assert owner.refusal(1, days=366) == ""
    owner.spend(1)
    assert "allows ε = 6 at" in owner.refusal(2, days=3000)
    assert owner.budget.balance().spent == pytest.approx(5.9, abs=0.1)


@pytest.mark.parametrize("rules", [{"max_epsilon_per_year": 4}, {}], ids=["unset clock", "no rule"])
def test_a_charge_without_a_time_counts_for_a_year_from_when_it_gets_one(rules):
    owner = Owner(**rules)
    owner.now = 60.0 if rules else START - 900 * DAY
    owner.spend(0)
    (account,) = msgpack.unpackb(owner.store.read())["plans"].values()
    assert "charged_at" not in account, "an earlier agent would take the field for damage"
    owner.rules = {"max_epsilon_per_year": 4}
    assert [bool(owner.refusal(1, days)) for days in (0, 364, 366)] == [True, True, False]


def test_a_clock_that_lags_shortens_no_year():
    owner = Owner(max_epsilon_per_year=6)
    owner.spend(0)
    owner.now = START - 300 * DAY
    owner.spend(1)
    assert owner.refusal(2, days=100)


def test_a_witness_elsewhere_reveals_a_restored_state_folder(tmp_path):
    state, backup, witness = tmp_path / "state", tmp_path / "backup", tmp_path / "safe" / "witness"
    owner = {"max_epsilon": 8, "privacy_witness_file": witness}
    settings = VehicleSettings(node="a", state_directory=state, **PIN, **owner)
    settings.privacy_budget().report(PLANS[0], SCOPE, np.ones(8))
    shutil.copytree(state, backup)
    settings.privacy_budget().report(PLANS[1], SCOPE, np.ones(8))
    shutil.rmtree(state)
    backup.rename(state)
    assert "ledger is damaged" in settings.privacy_budget().refusal(PLANS[2], SCOPE)


def test_a_process_that_charges_the_budget_is_given_all_its_settings():
    words = ("epsilon", "privacy", "noise", "key_holder")
    assert {name for name in VehicleSettings.model_fields if any(w in name for w in words)} <= (
        BUDGET_SETTINGS
    )


@pytest.mark.parametrize(
    ("epsilon", "owner", "remedy"),
    [
        (None, {}, "allow_without_noise"),
        (50, {}, "max_epsilon_per_year"),
        (4, {}, ""),
        (None, {"allow_without_noise": True}, ""),
        (50, {"max_epsilon_per_year": 60}, ""),
    ],
)
def test_a_pin_alone_brings_a_budget_whose_refusal_names_the_remedy(
    tmp_path, epsilon, owner, remedy
):
    budget = VehicleSettings(node="a", state_directory=tmp_path, **PIN, **owner).privacy_budget()
    plan = KEYS.make_plan(terms(epsilon=epsilon, reports=1, instance=f"{epsilon} {owner}"))
    refusal = budget.refusal(plan, SCOPE)
    assert refusal.rpartition("its owner can set ")[2] == remedy


def test_a_budget_and_plans_without_noise_exclude_each_other():
    with pytest.raises(ValueError, match="unset allow_without_noise"):
        VehicleSettings(node="a", max_epsilon_per_year=4, allow_without_noise=True, **PIN)
    with pytest.raises(ValueError, match="needs key_holder_fingerprint"):
        VehicleSettings(node="a", max_epsilon_per_year=4)


@pytest.mark.parametrize("owner", [{}, PIN])
@pytest.mark.parametrize(
    "file",
    ["scratch/cache", "releases/a/0/model"]
    + [
        f"jobs/a/{name}"
        for name in ("personal.npz", "personal.tmp", "position.json", "position.tmp")
    ],
)
def test_what_depends_on_the_data_never_pauses_a_pinned_vehicle(tmp_path, owner, file):
    settings = VehicleSettings(node="a", state_directory=tmp_path, disk_mib=1, **owner)
    (settings.directory / file).parent.mkdir(parents=True)
    (settings.directory / file).write_bytes(bytes(2 << 20))
    ledger = BudgetLedger(settings.directory, settings.limits, silent_logger())
    assert bool(ledger.train_refusal(0.0, datetime(2027, 3, 1))) == (not owner)


def test_a_list_that_may_be_unset_is_given_as_other_lists_are(monkeypatch):
    monkeypatch.setenv("HETERTRAIN_VEHICLE_JOB_RULE_SIGNALS", "A.*;B")
    config.add_flags(parser := argparse.ArgumentParser(), VehicleSettings)
    words = ["--node", "a", "--trusted-tasks", "one:*", "--trusted-tasks", "two:*"]
    flags = config.flags_of(parser.parse_args(words), VehicleSettings)
    loaded = config.load(VehicleSettings, flags, None).settings
    assert (loaded.job_rule_signals, loaded.trusted_tasks) == (("A.*", "B"), ("one:*", "two:*"))
