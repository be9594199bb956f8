"""The mechanism of privacy, the key holder, and the owner's budget."""

from __future__ import annotations

import itertools
import math
import os
import shutil

import numpy as np
import pytest

from hetertrain_cloud.key_holder.interface import open_batch
from hetertrain_cloud.key_holder.key_holders import KeyHolders
from hetertrain_cloud.key_holder.noise import secure_noise, simulated_noise
from hetertrain_core.base.errors import LedgerError, PrivacyError, SettingsError, StoreError
from hetertrain_core.identity.enrolment import write_enrolment
from hetertrain_core.privacy.accounting import compose, epsilon_of, mu_of
from hetertrain_core.privacy.masking import make_report, quantise
from hetertrain_core.privacy.plan import LEVELS, PlanBody, read_plan
from hetertrain_core.privacy.records import Signed
from hetertrain_core.privacy.reports import BatchError
from hetertrain_core.storage.ledger import LedgerFolder
from hetertrain_vehicle.rules.privacy import PrivacyBudget, PrivacyRules
from hetertrain_vehicle.settings import VehicleSettings
from tests.support.nodes.assignments import choice, order
from tests.support.nodes.enrolment import verified
from tests.support.privacy.key_holder import BLT, SCOPE, holder, reports, terms


def renamed(report, **changed):
    return report.model_copy(update={"envelope": report.envelope.model_copy(update=changed)})


@pytest.mark.parametrize(
    ("sigma", "k", "delta", "epsilon"),
    [(1, 1, 1e-6, 4.88655), (3, 10, 1e-6, 5.18904), (7, 10, 1e-6, 2.0167), (5, 50, 1e-8, 8.53378)],
)
def test_epsilon_is_that_of_an_independent_accountant(sigma, k, delta, epsilon):
    made = terms(reports=k, delta=delta).model_copy(update={"noise_multiplier": sigma})
    assert made.epsilon() == pytest.approx(epsilon, abs=1e-5)
    assert epsilon_of(compose([1 / sigma] * k), delta) == pytest.approx(epsilon, abs=1e-5)


def test_noise_is_the_least_for_an_epsilon_and_none_means_infinity():
    found = [terms(epsilon=each).noise_multiplier for each in (2, 4, 8)]
    assert found == pytest.approx([7.0534, 3.7742, 2.0648], abs=1e-4)
    assert terms(epsilon=None).epsilon(1) == math.inf
    for epsilon in (1e-3, 800, 1e12):
        assert epsilon_of(mu_of(epsilon, 1e-6), 1e-6) == pytest.approx(epsilon)
    for bad in ({"epsilon": 1e-5}, {"epsilon": math.nan}, {"delta": 0.5}, {"gap": 2}):
        with pytest.raises(PrivacyError, match="terms_invalid"):
            terms(**bad)


@pytest.mark.parametrize("value", [math.nan, math.inf, 1e308, -3.0, 1e-320, 0.0])
def test_any_delta_leaves_within_the_bound(value):
    for vector in (np.full(999, value), [value], [value, 1.0]):
        assert sum(int(each) ** 2 for each in quantise(vector, 0.03)) <= LEVELS**2


def test_sums_are_exact_without_noise_when_vehicles_vanish():
    keys, vectors = holder(), np.random.default_rng(0).normal(size=(100, 8))
    plan = keys.make_plan(terms(epsilon=None))
    sent = [make_report(plan, f"v{i}", 1, vector) for i, vector in enumerate(vectors)]
    total = open_batch(keys, plan, sent[:70]).total
    assert (total * LEVELS == sum(quantise(each, 1.0) for each in vectors[:70])).all()
    assert total == pytest.approx(
        sum(v / max(1, np.linalg.norm(v)) for v in vectors[:70]), abs=2e-3
    )


def test_bad_reports_are_refused_by_name_and_cost_no_other_vehicle_its_report():
    keys = holder()
    plan = keys.make_plan(terms())
    first, good = reports(plan), reports(plan, "def")
    open_batch(keys, plan, first)
    bad = [first[0], renamed(first[1], node="x"), renamed(first[2], number=2)]
    bad += [*reports(plan, "g", 11), *reports(plan, "d", 2), renamed(good[1], sealed=b"")]
    with pytest.raises(PrivacyError, match="batch_small"):
        keys.open(plan, [each.envelope for each in good[:2]])
    with pytest.raises(BatchError, match="report 1 of a"):
        keys.open(plan, [each.envelope for each in bad + good])

    opened = open_batch(keys, plan, bad + good)
    named = {each.envelope.node: each.reason for each in opened.refusals}
    assert named == {"a": "used", "g": "number", "d": "twice"} | dict.fromkeys("xce", "malformed")
    assert (opened.reports, opened.answer.number) == (tuple(good), 2)
    assert open_batch(keys, plan, (bad + good)[::-1]).answer.encoded == opened.answer.encoded


def test_measured_noise_matches_sigma_and_a_repeated_batch_gets_the_same_bytes():
    keys = holder(noise=secure_noise)
    plan = keys.make_plan(terms(size=4000))
    batch = reports(plan)
    opened = open_batch(keys, plan, batch)
    assert opened.total.std() == pytest.approx(3.7742, rel=0.08)  # 7 standard errors
    assert np.linalg.norm(opened.total) < plan.terms.norm_max(0)
    assert open_batch(keys, plan, batch).answer.encoded == opened.answer.encoded


def test_correlated_noise_has_its_sensitivity_keeps_its_gap_and_survives_restarts(tmp_path):
    made, noise = terms(**BLT), simulated_noise(1)
    c = [1, *(sum(w * d**t for d, w in made.correlation.buffers) for t in range(7))]
    matrix = np.array([[c[t - s] if t >= s else 0 for s in range(8)] for t in range(8)])
    allowed = [p for p in itertools.combinations(range(8), 3) if min(np.diff(p)) >= 2]
    worst = max(np.linalg.norm(matrix[:, p].sum(axis=1)) for p in allowed)
    assert worst < made.sensitivity(3) < worst + 1e-3

    plan, totals = holder(LedgerFolder(tmp_path / "k")).make_plan(made), []
    for t in range(8):
        keys = holder(LedgerFolder(tmp_path / "k"), noise)
        early = reports(plan, [f"a{t - 1}"] if t else [], 2)
        opened = open_batch(keys, plan, reports(plan, [f"{n}{t}" for n in "abc"]) + early)
        assert [each.reason for each in opened.refusals] == ["too_soon"] * len(early)
        totals.append(opened.total * LEVELS)
    fresh = simulated_noise(1)(64, made.noise_multiplier * LEVELS).reshape(8, 8)
    assert np.abs(matrix @ totals - fresh).max() < 0.501
    with pytest.raises(PrivacyError, match="plan_ended"):
        open_batch(keys, plan, reports(plan, "xyz"))


def test_a_key_holder_signs_one_plan_within_its_limits_and_deletes_its_key(tmp_path):
    keys = holder(LedgerFolder(tmp_path / "k", has_secrets=True), max_epsilon=4)
    for changed in ({"epsilon": None}, {"delta": 1e-3}, {"batch_min": 2}):
        with pytest.raises(PrivacyError, match="terms_refused"):
            keys.make_plan(terms(**changed))
    plan = keys.make_plan(terms())
    assert keys.make_plan(terms()) == plan
    with pytest.raises(PrivacyError, match="plan_conflict"):
        keys.make_plan(terms(epsilon=2))
    with pytest.raises(PrivacyError, match="ledger_behind"):
        open_batch(keys, plan, reports(plan), seen=1)
    (key,) = (tmp_path / "k" / "parts").iterdir()
    os.link(key, tmp_path / "link")
    keys.end(plan)
    assert not key.exists()
    assert (tmp_path / "link").read_bytes() == bytes(32)
    with pytest.raises(PrivacyError, match="plan_ended"):
        keys.make_plan(terms())


@pytest.mark.parametrize("harm", ["flip", "ledger", "folder", "witness", "rollback"])
def test_a_damaged_missing_or_rolled_back_ledger_stops_both_sides(tmp_path, harm):
    keys = holder(LedgerFolder(tmp_path / "k"))
    plan, budget = keys.make_plan(terms()), PrivacyBudget(LedgerFolder(tmp_path / "v"), "a")
    first = budget.report(plan, SCOPE, np.ones(8))
    for name in "kv":
        shutil.copytree(tmp_path / name, tmp_path / f"{name}.old")
    open_batch(keys, plan, [first, *reports(plan, "bc")])
    budget.settle(plan.digest, 1)
    for folder in (tmp_path / "k", tmp_path / "v"):
        file = folder / "ledger"
        if harm == "flip":
            file.write_bytes(file.read_bytes()[:-1] + b"\x7f")
        elif harm in ("ledger", "witness"):
            (file if harm == "ledger" else folder.with_suffix(".witness")).unlink()
        else:
            shutil.rmtree(folder)
        if harm == "rollback":
            folder.with_suffix(".old").rename(folder)
    with pytest.raises(LedgerError):
        holder(LedgerFolder(tmp_path / "k"))
    budget = PrivacyBudget(LedgerFolder(tmp_path / "v"), "a")
    assert "damaged" in budget.refusal(plan, SCOPE)
    with pytest.raises(LedgerError):
        budget.report(plan, SCOPE, np.ones(8))


@pytest.mark.parametrize("syncs", range(10))
def test_a_failure_at_any_sync_of_a_commit_opens_a_batch_once(tmp_path, monkeypatch, syncs):
    keys = holder(LedgerFolder(tmp_path / "k"))
    plan, count = keys.make_plan(terms(**BLT)), itertools.count()
    batch = reports(plan)

    def failing(_descriptor):
        if next(count) == syncs:
            raise OSError("no power")

    monkeypatch.setattr(os, "fsync", failing)
    with pytest.raises(StoreError, match="no power"):
        open_batch(keys, plan, batch)
    keys = holder(LedgerFolder(tmp_path / "k"))
    assert open_batch(keys, plan, batch).answer.number == 1
    assert open_batch(keys, plan, [batch[0], *reports(plan, "xy")]).answer is None


def test_a_pinned_vehicle_refuses_plain_jobs_other_key_holders_and_altered_plans(tmp_path):
    keys = holder()
    plan, pin = keys.make_plan(terms()), {"key_holder_fingerprint": keys.fingerprint}
    made = choice(tmp_path, **pin)
    made.take(order(1, "plain"))
    assert made.job is None
    assert "pinned a key holder" in made.refused["plain"]

    budget = VehicleSettings(node="a", state_directory=tmp_path, **pin).privacy_budget()
    assert budget.refusal(plan, SCOPE) == ""
    assert "another key holder" in budget.refusal(holder().make_plan(terms()), SCOPE)
    assert "another purpose" in budget.refusal(plan, SCOPE.model_copy(update={"digest": "x"}))
    signed = Signed.decode(plan.encoded)
    body = PlanBody.decode(signed.body).model_copy(update={"terms": terms(epsilon=None)})
    with pytest.raises(PrivacyError, match="signature"):
        read_plan(Signed(body=body.encode(), signature=signed.signature).encode())
    with pytest.raises(ValueError, match="needs key_holder_fingerprint"):
        VehicleSettings(node="a", max_epsilon=4)


@pytest.mark.parametrize("kind", [{}, BLT])
def test_the_owners_budget_covers_all_plans_and_is_never_refunded(tmp_path, kind):
    keys = holder()
    plan = keys.make_plan(terms(**kind))
    rules = PrivacyRules(fingerprint=keys.fingerprint, max_epsilon=4)

    def budget(node="a"):
        return PrivacyBudget(LedgerFolder(tmp_path / "v"), node, rules)

    for number in range(1, plan.terms.reports + 1):
        report = budget().report(plan, SCOPE, np.ones(8))
        assert report.envelope.number == number
        assert budget().report(plan, SCOPE, np.zeros(8)) == report
        assert budget().pending() == [(plan, report)]
        budget().settle(plan.digest, number)
    assert budget().describe()["epsilon_spent"] == pytest.approx(4, abs=1e-4)
    assert "has sent all" in budget().refusal(plan, SCOPE)
    assert "joined this plan as a" in budget("b").refusal(plan, SCOPE)
    for other in (terms(instance="2", delta=1e-3), terms(instance="3", epsilon=None)):
        with pytest.raises(PrivacyError, match="owner allows"):
            budget().report(keys.make_plan(other), SCOPE, np.ones(8))


def test_enrolment_under_another_name_keeps_the_ledger(tmp_path):
    write_enrolment(tmp_path, "https://h", verified(node="old"), None)
    (ledger := tmp_path / "state" / "old" / "privacy").mkdir(parents=True)
    enrolled = write_enrolment(tmp_path, "https://h", verified(node="new"), None)
    assert f'privacy_directory = "{ledger}"' in enrolled.settings.read_text()


def test_the_clouds_own_key_holder_is_shared_marked_as_trusted_and_outside_backups(tmp_path):
    one, two = (KeyHolders(None, tmp_path).reach() for _ in range(2))
    assert one.port.make_plan(terms()) == two.port.make_plan(terms())
    assert one.label == "cloud (the cloud is trusted)"
    # A backup takes control/ and jobs/.
    assert {path.name for path in tmp_path.iterdir()} == {"key-holder", "key-holder.witness"}
    with pytest.raises(SettingsError, match="no disk"):
        KeyHolders(None, None).reach()
