"""The formulas of docs/explanation/algorithm.md, in plain numpy, against the product."""

from __future__ import annotations

import re
from contextlib import nullcontext
from dataclasses import dataclass, field, replace
from statistics import median_low
from typing import NamedTuple

import numpy as np
import pytest
import torch

from hetertrain._arrays import layout_of_arrays
from hetertrain_cloud.aggregator.merge.class_pool import ClassPool, are_unlike, fleet_shares
from hetertrain_cloud.evaluation.evaluator import Average
from hetertrain_core import codec
from hetertrain_core.aggregation.momentum import TURNS, MatrixBlock, Together, push, push_turns
from hetertrain_core.learning import algorithm
from hetertrain_core.learning.classes.shares import decode_shares, encode_shares
from hetertrain_core.learning.policy import SYNC_PRESETS, WEIGHT_PRESETS
from hetertrain_core.learning.recipe import RECIPE
from hetertrain_core.learning.strategies import AUTO, StrategyConfig
from hetertrain_core.learning.tiers import TIERS
from hetertrain_core.protocol.events import Tick
from hetertrain_core.protocol.messages import TrainCommand
from hetertrain_core.protocol.model import Checkpoint
from hetertrain_vehicle.trainer.classes.offset import ClassOffset
from hetertrain_vehicle.worker.local_model import LocalModel
from tests.support.builders import SIZE, make_aggregator, make_update, seen
from tests.support.paths import ROOT

PAGE = (ROOT / "docs/explanation/algorithm.md").read_text(encoding="utf-8")
PRESETS = {
    name: (float(a), float(eta), float(phi), syncs == "yes", compresses == "yes")
    for name, a, eta, phi, syncs, compresses in re.findall(
        r"^\| `(\w+)` \| ([\d.]+) \| ([\d.]+) \| ([\d.]+) \| (\w+) \| (\w+) \|$", PAGE, re.MULTILINE
    )
}


class Sent(NamedTuple):
    node: str
    b: int
    n: int
    d: np.ndarray


@dataclass
class Momentum:
    """One block, with the page's symbols."""

    k: int = 10
    u: np.ndarray | None = None
    t: float = 1.0
    p: float = 0.0

    def pushed(self, x, g, rho, n):
        before, norm = self.u, np.linalg.norm
        u = self.u = g if before is None else (1 - 0.4 * rho) * before + g
        if before is None:
            return x
        self.p += rho
        cosine = np.vdot(g, before) / norm(g) / norm(before)
        self.t = np.clip(self.t * (1 + rho * min(1 + 4 * cosine, 0.4)), 0.01, 1)
        drift, support = (
            np.clip(np.vdot(g, e) / (0.4 * rho * norm(e) ** 2), 0, 1) for e in (before, u)
        )
        rate = rho * self.t * min(1, (self.k - 1) / 4)
        if len(u) == 1:
            return x + 0.6 * rate * support * u
        left, values, right = np.linalg.svd(u, full_matrices=False)
        flat = values[0] * left @ right
        youth = min(1, max(20 / self.p, n / (8 * self.k * self.p))) ** 2
        gain = 2 * rate * youth
        gain = min(gain, rho * norm(x) / (6 * norm(flat)))
        return x + 0.6 * rate * drift * u + gain * (flat - u)


@dataclass
class Formulas:
    """The server, with the page's symbols."""

    a: float
    eta: float
    phi: float
    x: np.ndarray = field(default_factory=lambda: np.zeros(SIZE))
    C: list[float] = field(default_factory=lambda: [2**16])
    M: list[float] = field(default_factory=lambda: [0.0])
    D: float = 1.0
    N: int = 0
    """The active nodes of a fleet that is together under ``sap``; 0: any other."""
    momentum: Momentum | None = None
    is_sap: bool = False
    samples: dict[str, tuple[int, Sent]] = field(default_factory=dict)

    def s(self, tau: int) -> float:
        return round((1 + min(tau, 64)) ** -self.a * 2**20) / 2**20

    def share(self, update: Sent) -> float:
        median = self.M[update.b] or self.M[-1]
        times = max(1, min(update.n, self.C[0]) / self.C[-1]) if update.b == 0 else 1
        return times * min(1, np.linalg.norm(update.d) / (3 * median)) if median else 0

    def late(self, b: int, total: np.ndarray, updates: list[Sent]) -> float:
        v, own = len(self.C) - 1, [u for u in updates if u.b == b]
        masses = [min(u.n, self.C[b]) for u in own]
        once = dict(zip((u.node for u in own), masses, strict=True)).values()
        w = max(
            max(once) * (1 - (v - b) / 64), sum(once) / 3, (1 - (v - b) / len(own)) * sum(masses)
        )
        factor = 3 * self.M[v] * w / np.linalg.norm(2**-32 * self.C[b] * total)
        return factor if b < v and 0 < factor < 1 / 1.001 else 1

    def step(self, updates: list[Sent]) -> None:
        v = len(self.C) - 1
        sums, masses = {}, {}
        for node, b, n, d in updates:
            m = min(n, self.C[b])
            c = min(1, 3 * self.M[b] / np.linalg.norm(d)) if self.M[b] else 1
            sums[b] = sums.get(b, 0) + np.round(2**32 * m / self.C[b] * c * d)
            masses[node] = max(m, masses.get(node, 0))
        sums = {b: self.late(b, total, updates) * total for b, total in sums.items()}
        fleet = sum(min(sample.n, self.C[v]) for _, sample in self.samples.values())
        z = max(own := sum(masses.values()), self.phi * fleet)
        if self.N:
            others = {k: s for k, s in self.samples.items() if k not in masses}
            heard = own + sum(min(s.n, self.C[v]) for _, s in others.values())
            w = heard * max(1, self.N / (len(masses) + len(others)))
            is_first = len(masses.keys() - self.samples.keys()) >= (len(masses) + len(others)) / 5
            missed = np.average(
                [
                    sum(min(s.n, self.C[v]) for at, s in others.values() if at >= u.b)
                    for u in updates
                ],
                weights=[min(u.n, self.C[u.b]) for u in updates],
            )
            z = w if is_first else max(own + missed, self.phi * w)
        terms = (min(2, self.s(v - b) / self.D) * 2**-32 * self.C[b] * sums[b] for b in sums)
        delta = self.eta / z * sum(terms)
        self.x = self.x + delta
        if self.momentum is not None and not is_first:
            self.x = self.momentum.pushed(
                self.x[None], z / w * delta[None], own / w, self.C[v] / 4
            )[0]

        newest = {update.node: (v, update) for update in updates}
        self.D = 0.8 * self.D + 0.2 * np.mean([self.s(v - u.b) for _, u in newest.values()])
        self.samples = {k: s for k, s in (self.samples | newest).items() if v - s[0] <= 64}
        norm = np.median([np.linalg.norm(sample.d) for _, sample in self.samples.values()])
        self.C.append(4 * np.median([sample.n for _, sample in self.samples.values()]))
        self.M.append(0.8 * self.M[v] + 0.2 * norm if self.M[v] else norm)
        if self.is_sap:
            lower = median_low(np.linalg.norm(sample.d) for _, sample in self.samples.values())
            self.M[-1] = min(max(self.M[-1], lower), 3 * lower)
            if len(self.samples) < 3 and self.M[v]:
                self.M[-1] = min(self.M[-1], 3 * self.M[v])


def test_the_table_of_presets_is_the_codes() -> None:
    found = {}
    for name, weights in WEIGHT_PRESETS.items():
        policy = SYNC_PRESETS[name]
        numbers = (weights.lag_exponent, weights.server_rate, weights.fleet_share)
        found[name] = (*numbers, policy.sync_seconds is not None, not policy.is_dense)
    assert found == PRESETS


@pytest.mark.variations
@pytest.mark.parametrize(
    ("preset", "fleet"),
    [
        *(("sap", fleet) for fleet in ("together", "with momentum")),
        *((preset, "") for preset in ("fedbuff", "fedasync", "asgd")),
    ],
)
def test_versions_follow_the_formulas(preset: str, fleet: str) -> None:
    """With stale, repeated, oversized and overweight updates, and nodes that fall silent."""
    rng = np.random.default_rng(0)
    policy = replace(SYNC_PRESETS["sap"], name=preset, sync_seconds=None, cut_fraction=1.0)
    machine = make_aggregator(policy, WEIGHT_PRESETS[preset])
    crowd = seen("crowd", active=10)  # So only the deadline makes a version.
    machine.handle(crowd, 0.0)
    formulas, seq = Formulas(*PRESETS[preset][:3], N=10 if fleet else 0), 0
    if fleet == "with momentum":
        machine.optimizer.adopt(StrategyConfig(AUTO))
        formulas.momentum = Momentum()
    formulas.is_sap = preset == "sap"
    for v in range(90):
        updates = []
        for k in rng.integers(12 if v < 10 else 8, size=rng.integers(2, 6)):
            d = rng.normal(size=SIZE).astype(np.float32) * (20 if k == 0 else 1)
            b = max(0, v - rng.choice([0, 1, 2, 40, 64] if v < 70 else [0, 64, 64, 64, 64]))
            sent = Sent(f"n{k}", int(b), 90_000 if k == 1 else int(50 + 10 * k), d.astype(float))
            seq += 1
            update = make_update(sent.node, seq, d, base_version=sent.b, examples=sent.n)
            own = [each for each in (*updates, sent) if each.node == sent.node]
            is_admitted = sum(map(formulas.share, own)) <= 4
            assert machine.handle(update, 10.0 * v).verdict.is_refusal != is_admitted
            updates += [sent] * int(is_admitted)
        assert machine.handle(Tick(), 10.0 * v + 1.9).new_version is None
        made = machine.handle(Tick(), 10.0 * v + 2).new_version.model
        formulas.step(updates)

        assert made.version == v + 1
        np.testing.assert_allclose(made.checkpoint.vector, formulas.x, rtol=1e-5, atol=1e-4)


@pytest.mark.parametrize(("size", "steps"), [(1, 10), (100, 3)])
def test_a_matrix_follows_the_formulas(size: float, steps: int) -> None:
    rng, formulas, state = np.random.default_rng(0), Momentum(steps), {}
    block, steady = MatrixBlock(slice(None), 8, slice(None), slice(None)), rng.normal(size=50)
    for v in range(90):
        x, rho = size * rng.normal(size=(8, 50)), rng.uniform(0.5, 1)
        g = rng.normal(size=(8, 50)) + steady * (-0.5 if v % 30 == 9 else 0.6)
        weights, delta = x.astype(np.float32).ravel(), g.astype(np.float32).ravel()
        state |= push(weights, delta, state, Together(rho, 1.0, False, steps, 1000), [block])
        expected = formulas.pushed(x, g, rho, 1000) - x
        error = np.linalg.norm(weights.reshape(8, 50) - x - expected)
        assert error < 0.05 * np.linalg.norm(expected) + 0.02 * np.linalg.norm(g)


@pytest.mark.parametrize(("first", "scale"), [(1, 100), (1, 1), (900, 100), (2001, 100)])
def test_turns_follow_the_formulas(first: int, scale: float) -> None:
    rng, block = np.random.default_rng(0), MatrixBlock(slice(0, 400), 8, slice(0, 8), slice(0, 50))
    x, u, state = scale * rng.normal(size=(8, 50)), 0, {TURNS: np.array([first - 1.0])}
    for k in range(first, first + 20):
        d = rng.normal(0.2, 1, size=(8, 50))
        u = 15 / 16 * u + d
        left, sigma, right = np.linalg.svd(u, full_matrices=False)
        o = sigma[0] * left @ right
        g = min(2, np.linalg.norm(x) / (6 * np.linalg.norm(o)))
        expected = u / 16 + (k <= 2000) * min(320 / k, 1) / 16 * g * (o - u)
        weights = np.float32(x).ravel()
        state = push_turns(weights, np.float32(d).ravel(), state, [block], RECIPE.server_step)
        assert np.linalg.norm(weights.reshape(8, 50) - x - expected) < 0.1 * np.linalg.norm(
            expected
        )


def has_fallen(losses: np.ndarray) -> bool:
    m = len(losses)
    a, b = losses[: min(m // 2, 8)].mean(), losses[m // 2 :].mean()
    nu = np.sqrt(np.sum(np.diff(losses[m // 2 :]) ** 2) / (m - 2))
    return a - b >= min(max(0.4 * abs(a), nu), 7 * nu)


@pytest.mark.parametrize("constant", [0, -1, -3, 50])
def test_the_length_of_a_turn_follows_the_formulas(constant: float) -> None:
    """The loss is positive, near zero, negative, or mostly a constant."""
    rng, lengths = np.random.default_rng(0), set()
    for n in (20, 150, 230, 700, 1000, 5000) * 8:
        curve = np.exp(-np.arange(120) / rng.choice([5, 30, 300]))
        losses = constant + curve + rng.choice([0.01, 0.1, 0.5]) * rng.normal(size=120)
        due = min(max(n // 16, 8), 120)
        while due < 60 and not has_fallen(losses[: due // 4 * 4]):
            due += 1

        made = 0
        while made < algorithm.long_turn_steps(n, 8, 120, RECIPE.schedule, list(losses[:made])):
            made += 1
        assert made == due
        lengths.add(made)
    assert lengths > {60, 62, 120}


@pytest.mark.parametrize(
    ("version", "fleet"), [(9, [0.5, 0.3, 0.15, 0.05]), (9, [0.6, 0, 0.3, 0.1]), (2, []), (3, [])]
)
@pytest.mark.parametrize("smoothing", [0, 0.1])
def test_the_class_offset_follows_the_formulas(version: int, fleet: list, smoothing: float) -> None:
    rng, model, counts = np.random.default_rng(0), torch.nn.Linear(5, 4), np.zeros(4)
    shares = {"weight": encode_shares(np.array(fleet))} if fleet else {}
    q = decode_shares(shares["weight"]) if fleet else np.full(4, (version <= 2) / 4)
    offset = ClassOffset(model, layout_of_arrays({"weight": np.zeros((4, 5)), "bias": np.zeros(4)}))
    order = TrainCommand(steps=3, is_fresh=True, version=version, offsets_classes=True)
    offset.follow(replace(order, classes=shares), is_new=True)
    x, labels = torch.zeros(16, 5), torch.zeros(16, dtype=torch.long)

    def step() -> float:
        model.zero_grad()
        loss = torch.nn.functional.cross_entropy(model(x), labels, label_smoothing=smoothing)
        loss.backward()
        return loss.item()

    def softmax(values: np.ndarray) -> np.ndarray:
        return np.exp(values) / np.exp(values).sum(1, keepdims=True)

    for _ in range(order.steps):
        x[:] = torch.from_numpy(rng.normal(size=(16, 5)))
        labels[:] = torch.from_numpy(rng.choice(4, 16, p=[0.1, 0.2, 0.7, 0]))
        loss = offset.observe(step, nullcontext)

        z, hard, known = model(x).detach().numpy(), np.eye(4)[labels.numpy()], q > 0
        counts += hard.sum(0)
        k, o = known.sum(), np.zeros(4)
        o[known] = np.log((counts + k * q)[known] / (q[known] * (k + counts[known].sum())))
        t = (1 - smoothing) * hard + smoothing / 4
        tilted = t * np.exp(o) / (t * np.exp(o)).sum(1, keepdims=True)
        gradient = 0.8 * (softmax(z + o) - tilted) + 0.2 * (softmax(z) - t)
        np.testing.assert_allclose(model.weight.grad, gradient.T @ x.numpy() / 16, atol=1e-5)
        assert loss == pytest.approx(-np.sum(t * np.log(softmax(z))) / 16, rel=1e-5)


def test_the_fleets_class_shares_follow_the_formulas() -> None:
    rng, outcomes = np.random.default_rng(0), set()
    for n in (3, 4, 5, 6, 10, 17, 64) * 9:
        p = rng.dirichlet(rng.choice([0.1, 1, 10]) * np.array([3, 2, 1, 1, 0.01]), size=n)
        p[: rng.integers(n // 2)] = [0, 0, 0, 0, 1]
        mean, w = p.mean(0), np.median(p, axis=0)
        q = np.where(mean <= 2 * w + max(1 - w.sum(), 0), mean, 0)
        has_main_classes = np.median(np.linalg.norm(p - np.median(p, axis=0), axis=1) ** 2) > 1 / 3

        np.testing.assert_allclose(fleet_shares(p), q / q.sum(), atol=1e-12)
        assert are_unlike(p) == has_main_classes
        outcomes.add((bool(q.all()), bool(has_main_classes)))
    assert outcomes >= {(True, True), (True, False), (False, False)}


@pytest.mark.parametrize(("main", "assumed"), [(0.9, 0.25), (0.4, 0)])
def test_class_shares_are_only_assumed_before_the_quorum(main: float, assumed: float) -> None:
    pool, p = ClassPool(), np.where(np.eye(4)[[0, 1, 2, 3, 0, 0]], main, (1 - main) / 3)
    for reported, own in enumerate(p, start=1):
        pool.add(f"n{reported}", 0, {"head": encode_shares(own)})
        pool.publish(reported, fleet_size=8, left_out=())
        if reported < 3:
            assert not pool.shares
        else:
            due = p.mean(0) if reported >= 3 / 4 * 8 else assumed
            np.testing.assert_allclose(decode_shares(pool.shares["head"]), due, atol=0.01)


def test_a_node_follows_the_formulas() -> None:
    rng, size = np.random.default_rng(0), 5000
    node = LocalModel()
    node.rebase(np.zeros(size, np.float32))
    w, r, e = np.zeros((3, size))
    unmerged: list[codec.Decoded] = []
    for _ in range(5):
        for has_version in (True, False):
            trained = rng.normal(size=size).astype(np.float32)
            node.vector[:] += trained
            w = w + trained
            if has_version:
                x = rng.normal(size=size).astype(np.float32)
                node.rebase(x, unmerged=unmerged, carried=0.5)
                start = x + sum(each.dense() for each in unmerged)
                w, r = start + 0.5 * (w - r), start
        payload = codec.parse(node.make_update(1000, returns=True).payload, size)

        unmerged = [*unmerged[-1:], payload]
        u = (w - r) + e
        k = np.floor(np.abs(u) / payload.step + 0.4)
        sigma = np.mean((np.abs(u) - k * payload.step)[k >= 1])
        d = np.where(k >= 1, np.sign(u) * (k * payload.step + sigma), 0)
        e, r = u - d, r + d
        w = r
        assert 0 < np.count_nonzero(d) < size / 2
        for found, due in ((payload.dense(), d), (node.vector[:], w), (node.unsent(), e)):
            np.testing.assert_allclose(found, due, atol=1e-4)


@pytest.mark.parametrize("size", [1000, 100_000, 20_000_000])
def test_budgets_follow_the_formulas(size: int) -> None:
    policy = SYNC_PRESETS["sap"]
    for tier in TIERS.values():
        rate = tier.rate_bits_per_second
        period = max(1, 0.032 * size / rate)
        assert policy.period_seconds(rate, size) == pytest.approx(period)
        for t in (0.1, 3, 30, 3600):
            budget = 16 + min(rate / 16 * np.clip(t, period, 4 * period), max(0.55 * size, 4096))
            assert policy.budget_bytes(tier, size, t) == pytest.approx(budget, abs=1.5)
            assert policy.tolerance(t) == pytest.approx(max(0.05, 0.4 * (2 / max(t, 2)) ** 0.5))


def test_the_average_follows_the_formula() -> None:
    average, z = Average(), 0.0
    for q, x in enumerate(np.random.default_rng(0).normal(size=(30, SIZE)), start=1):
        z = z + 9 / (q + 8) * (x - z)
        found = average.add(Checkpoint(q, x.astype(np.float32), np.empty(0, np.int64)), ["n0"])
        np.testing.assert_allclose(found.vector, z, atol=1e-5)
