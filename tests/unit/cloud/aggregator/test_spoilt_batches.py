"""The norm check on private sums, and the exclusion of vehicles that keep failing it."""

import math

import numpy as np
import pytest

from hetertrain_cloud.aggregator.private.batches import ReportBatches
from hetertrain_cloud.aggregator.private.journal import ClosedBatch
from hetertrain_cloud.aggregator.private.spoilers import Spoilers
from hetertrain_cloud.key_holder.holder import KeyHolder, PlanLimits
from hetertrain_cloud.schemas.options.privacy_options import PrivacyOptions
from hetertrain_core.privacy.learning import is_clipped_sum
from hetertrain_core.privacy.plan import LEVELS
from hetertrain_core.storage.ledger import MemoryLedger
from hetertrain_core.storage.store import FILE, Store


def terms_of(size, **privacy):
    options = PrivacyOptions(**{"epsilon": 4, "vehicles": 1000, "clip": 1} | privacy)
    return options.terms_for("job", size=size, digest="0" * 32)


def test_one_report_of_twice_a_whole_batch_fails_the_norm_check():
    terms = terms_of(5889)
    total = np.random.default_rng(1).normal(0, terms.noise_multiplier, terms.size)
    total[0] += 100
    assert is_clipped_sum(terms, total, 100)
    total[0] += 100
    assert not is_clipped_sum(terms, total, 100)


@pytest.mark.parametrize("size", [1, 10, 5889, 1 << 20])
@pytest.mark.parametrize("count", [0, 20, 16_384])
@pytest.mark.parametrize("epsilon", [0.1, 4, 100])
def test_honest_sums_fail_the_norm_check_less_than_once_in_1e13(size, count, epsilon):
    """By Chernoff's bound for a noncentral χ², with all reports in one direction."""
    terms = terms_of(size, epsilon=epsilon)
    limit, shift = ((n / terms.noise_multiplier) ** 2 for n in (terms.norm_max(count), count))
    t = np.geomspace(1e-9, 0.499, 10_000)
    exponents = shift * t / (1 - 2 * t) - size / 2 * np.log1p(-2 * t) - t * limit
    assert exponents.min() < math.log(1e-13)


def test_honest_reports_that_follow_the_carried_noise_pass_the_norm_check():
    terms, random = terms_of(20_000, noise="correlated", vehicles=10_000), np.random.default_rng(1)
    state = np.zeros((2, terms.size))
    for _ in range(terms.batches):
        carried, _ = terms.correlation.step(state, np.zeros(terms.size, np.int64))
        reports = 500 * carried / max(1, np.linalg.norm(carried))
        fresh = random.normal(0, terms.noise_multiplier * LEVELS, terms.size).astype(np.int64)
        noise, state = terms.correlation.step(state, fresh)
        assert is_clipped_sum(terms, reports + noise / LEVELS, 500)


def excluded(path, vehicles, size, rounds, spoils, random):
    """Have a fleet report in random batches; ``spoils`` says whether one is dropped."""
    plan = KeyHolder(MemoryLedger(), PlanLimits()).make_plan(terms_of(1, epsilon=None))
    batches, store = ReportBatches(plan, size), Store(path / FILE)
    spoilers, number = Spoilers(store, batches, ()), 0
    for _ in range(rounds):
        for drawn in random.permutation(vehicles).reshape(-1, size):
            nodes, number = {f"v{n}" for n in drawn} - batches.excluded.keys(), number + 1
            batches.joined(nodes, number)
            members = tuple((node, 1, b"") for node in nodes)
            closed = ClosedBatch(number=number, members=members, refused=())
            spoilers.judge(closed, has_passed=not spoils(nodes))
    store.abandon()
    return batches.excluded.keys()


@pytest.mark.combinations
@pytest.mark.parametrize(("vehicles", "size"), [(6, 2), (12, 4), (100, 20), (1000, 100)])
@pytest.mark.parametrize("count", [1, 2, 5])
@pytest.mark.slow
def test_vehicles_that_spoil_all_their_batches_get_no_other_excluded(
    tmp_path, vehicles, size, count
):
    hostile = {f"v{n}" for n in range(count)}
    for seed in range(10):
        random = np.random.default_rng(seed)
        found = excluded(tmp_path / str(seed), vehicles, size, 10, hostile.intersection, random)
        assert found == hostile if count == 1 else found <= hostile


@pytest.mark.slow
@pytest.mark.parametrize(("vehicles", "size"), [(4, 2), (12, 4), (12, 6)])
def test_a_vehicle_cannot_get_another_excluded_by_spoiling_just_its_batches(
    tmp_path, vehicles, size
):
    for seed in range(20):
        random = np.random.default_rng(seed)
        found = excluded(tmp_path / str(seed), vehicles, size, 64, {"v0", "v1"}.issubset, random)
        assert "v1" not in found
