"""The forms in which a gateway's partials go up."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from hetertrain_cloud.aggregator.merge.aggregator import Aggregator
from hetertrain_core import codec
from hetertrain_core.aggregation.gate import Gate, Seen
from hetertrain_core.aggregation.partial_gate import CHANGE_MAX, examine_partial
from hetertrain_core.aggregation.queue import Queued
from hetertrain_core.aggregation.relay import bundle_of, read_partial, sums_of
from hetertrain_core.aggregation.update import GROUPS_MAX, Partial
from hetertrain_core.base.logging import silent_logger
from hetertrain_core.learning.policy import (
    EXAMPLES_CAP_FIRST,
    SYNC_PRESETS,
    Statistics,
    WeightPolicy,
)
from hetertrain_core.learning.recipe import RECIPE
from hetertrain_core.protocol.events import Tick
from hetertrain_core.protocol.frames import pack, unpack_as
from hetertrain_core.protocol.messages import Bundle, PartialSums, Reason, Update, UpdateOutcome
from hetertrain_edge.updates.forwarding import Forwarding, PartialForm, Passage
from hetertrain_edge.updates.gateway import ForwardedBatch, Gateway
from tests.support.builders import (
    SIZE,
    at_once,
    make_aggregator,
    make_checkpoint,
    make_update,
    seen,
)

WEIGHTS = WeightPolicy()
LARGE = 5000
BUDGET_BYTES = 600


def partial_of(updates: list[Update], size: int = SIZE, cap: int = 100) -> Partial:
    partial = Partial()
    for update in updates:
        delta = codec.parse(update.payload, size)
        partial.add(update, delta, Statistics(cap * (1 + update.base_version)))
    return partial


class Edge:
    """Writes partials of a large model; what is on its disk survives ``restart``."""

    def __init__(self, directory: Path, form: PartialForm = PartialForm.ENCODED) -> None:
        self.directory, self.form = directory, form
        self.restart()
        self.rng = np.random.default_rng(1)
        self.seq = 0

    def restart(self) -> None:
        log = silent_logger()
        self.forwarding = Forwarding(self.form, "gateway", self.directory, at_once, log)

    def some_work(self, bases: tuple[int, ...] = (0, 1)) -> Partial:
        self.seq += 1
        deltas = [self.rng.standard_normal(LARGE).astype(np.float32) for _ in bases]
        updates = [
            make_update(f"n{i}", self.seq, delta, base_version=base)
            for i, (base, delta) in enumerate(zip(bases, deltas, strict=True))
        ]
        return partial_of(updates, LARGE)

    def write(
        self,
        partial: Partial,
        budget_bytes: int = BUDGET_BYTES,
        run_id: str = "",
        statistics: dict[int, Statistics] | None = None,
    ) -> bytes:
        passage = Passage(ForwardedBatch((), run_id), self.form, WEIGHTS, partial=partial)
        return self.forwarding.write(passage, self.seq, statistics or {}, budget_bytes)

    def settled(self, outcome: UpdateOutcome = UpdateOutcome.MERGED) -> None:
        self.forwarding.settled(self.seq, outcome)


@pytest.fixture
def gateway(tmp_path: Path) -> Edge:
    return Edge(tmp_path)


def work_in(partial: Partial) -> np.ndarray:
    """In examples times delta."""
    groups = partial.groups.values()
    return sum(group.sums * 2.0**-codec.FRACTION_BITS * group.examples_cap for group in groups)


def carried(content: bytes) -> np.ndarray:
    return work_in(read_partial(unpack_as(PartialSums, content), LARGE))


def test_what_a_thin_uplink_leaves_out_goes_with_the_next_partials(gateway: Edge) -> None:
    done, sent = np.zeros(LARGE), np.zeros(LARGE)
    for _ in range(5):
        partial = gateway.some_work()
        content = gateway.write(partial)
        assert len(content) < BUDGET_BYTES + 400  # its head
        done, sent = done + work_in(partial), sent + carried(content)
        gateway.settled()
    left = np.linalg.norm(done - sent) / np.linalg.norm(done)
    assert 0.1 < left < 1
    for _ in range(10):
        nothing = gateway.some_work(bases=(3,))
        for group in nothing.groups.values():
            group.sums[:] = 0
        sent += carried(gateway.write(nothing, budget_bytes=LARGE))
        gateway.settled()
    np.testing.assert_allclose(sent, done, rtol=1e-4, atol=0.05)


def test_a_thin_uplink_brings_a_days_work_in_partials_that_the_cloud_takes(
    gateway: Edge,
) -> None:
    """What was left out of a large partial is more than the updates of a small one could be."""
    usual = Statistics(100, LARGE**0.5 / 100)
    gate = Gate("", LARGE, 0, 64)
    done, sent = np.zeros(LARGE), np.zeros(LARGE)
    for number in range(60):
        partial = gateway.some_work(bases=(0,))
        for group in partial.groups.values():
            group.sums //= 1 if number == 0 else 100
        for key, item in partial.contributions.items():
            partial.contributions[key] = replace(item, norm=item.norm / 100)
        if number == 0:
            item = next(iter(partial.contributions.values()))
            more = {("n0", seq): replace(item, seq=seq) for seq in range(1000, 1100)}
            partial.absorb(Partial(contributions=more))
        budget_bytes = BUDGET_BYTES if number == 0 else LARGE
        content = gateway.write(partial, budget_bytes, statistics={0: usual})
        examined = examine_partial(unpack_as(PartialSums, content), gate, 0, {0: usual})
        assert isinstance(examined, Partial), f"partial {number}: {examined}"
        gateway.settled()
        done, sent = done + work_in(partial), sent + carried(content)
    assert np.linalg.norm(done - sent) < 0.05 * np.linalg.norm(done)


@pytest.mark.parametrize("crash", ["before its verdict", "after its verdict", "both"])
def test_a_crash_at_any_point_leaves_the_same_residual(gateway: Edge, crash: str) -> None:
    whole = Edge(gateway.directory / "whole")
    whole.directory.mkdir()
    contents: dict[str, list[bytes]] = {"whole": [], "crashing": []}
    for _ in range(3):
        for name, one in (("whole", whole), ("crashing", gateway)):
            partial = one.some_work()
            content = one.write(partial)
            contents[name].append(content)
            if name == "crashing" and crash != "after its verdict":
                one.restart()
                one.forwarding.recover(one.seq, content, partial)
            one.settled()
            if name == "crashing" and crash != "before its verdict":
                # The outbox had not forgotten it yet.
                one.restart()
                one.forwarding.recover(one.seq, content, partial)
                one.settled(UpdateOutcome.DUPLICATE)
    assert contents["crashing"] == contents["whole"]


def test_a_refused_partial_takes_its_residual_back(gateway: Edge) -> None:
    gateway.write(gateway.some_work())
    gateway.settled()
    partial = gateway.some_work()
    first = gateway.write(partial)
    gateway.settled(UpdateOutcome.REJECTED)
    assert gateway.write(partial) == first


def test_what_cannot_be_used_or_is_of_another_run_is_not_carried_on(gateway: Edge) -> None:
    gateway.write(gateway.some_work())
    gateway.settled(UpdateOutcome.QUARANTINED)
    partial = gateway.some_work()
    fresh = Edge(gateway.directory / "fresh")
    fresh.seq = gateway.seq
    fresh.directory.mkdir()
    assert gateway.write(partial) == fresh.write(partial)
    gateway.settled()
    for _ in range(2):  # Refused once, and put together again.
        assert gateway.write(partial, run_id="another") == fresh.write(partial, run_id="another")
        gateway.settled(UpdateOutcome.REJECTED)


def test_another_form_leaves_the_residual_for_later_and_counts_it_once(gateway: Edge) -> None:
    done, sent = np.zeros(LARGE), np.zeros(LARGE)
    for form in (PartialForm.ENCODED, PartialForm.EXACT, PartialForm.ENCODED):
        partial = gateway.some_work()
        content = gateway.write(partial, budget_bytes=LARGE)
        gateway.form = {
            PartialForm.ENCODED: PartialForm.EXACT,
            PartialForm.EXACT: PartialForm.ENCODED,
        }[form]
        gateway.restart()
        if gateway.forwarding.leaves_out(content):
            gateway.forwarding.recover(gateway.seq, content, partial)
        gateway.settled()
        done, sent = done + work_in(partial), sent + carried(content)
    residual = gateway.forwarding._residual
    assert residual is not None
    np.testing.assert_allclose(sent + residual, done, rtol=1e-4, atol=0.5)


def test_exact_updates_go_up_in_whichever_form_is_less(tmp_path: Path) -> None:
    forwarding = Edge(tmp_path, PartialForm.EXACT).forwarding
    combiner = Gateway(gate=Gate("", LARGE, 0, 64), policy=SYNC_PRESETS["sap"], weights=WEIGHTS)
    sums_bytes = 2 * 8 * LARGE
    for num_bytes, form in ((sums_bytes - 1, PartialForm.BUNDLE), (sums_bytes, PartialForm.EXACT)):
        batch = ForwardedBatch((Queued(("n0", 1), 0, num_bytes), Queued(("n1", 1), 1, 0)), "")
        assert forwarding.begin(batch, combiner).form is form


def test_a_residual_that_went_up_is_not_sent_again_though_the_inbox_lost_updates(
    gateway: Edge,
) -> None:
    gateway.write(gateway.some_work())
    gateway.settled()
    partial = gateway.some_work()
    content = gateway.write(partial)
    gateway.restart()
    del partial.contributions["n1", gateway.seq]
    gateway.forwarding.recover(gateway.seq, content, partial)
    gateway.settled()
    fresh = Edge(gateway.directory / "fresh")
    fresh.directory.mkdir()
    following = gateway.some_work()
    fresh.seq = gateway.seq
    assert gateway.write(following) == fresh.write(following)


def bundled(updates: list[Update], statistics: dict[int, Statistics]) -> Bundle:
    return bundle_of("gateway", 1, None, [pack(update) for update in updates], "", statistics)


def test_a_bundle_gives_the_same_sums_as_its_updates_and_as_their_partial() -> None:
    updates = [make_update(f"n{n}", 1, 0.1 + n, examples=50 + n) for n in range(5)]
    machines = [make_aggregator() for _ in range(3)]
    for machine in machines:
        machine.handle(seen("elsewhere", 99), 0.0)
    for update in updates:
        machines[0].handle(update, 1.0)
    partial = Partial()
    for update in updates:
        partial.add(update, codec.parse(update.payload, SIZE), Statistics())
    machines[1].handle(sums_of("gateway", 1, None, partial), 1.0)
    ready = machines[2].handle(bundled(updates, {}), 1.0)
    assert ready.verdict.outcome is UpdateOutcome.MERGED
    assert len(ready.persist) == 1
    assert len({machine.open.digest() for machine in machines}) == 1
    again = machines[2].handle(bundled(updates, {}), 1.1)
    assert again.verdict.outcome is UpdateOutcome.DUPLICATE


def test_each_update_of_a_bundle_is_examined_and_a_bad_one_is_named() -> None:
    machine = make_aggregator()
    machine.handle(seen("elsewhere", 99), 0.0)
    machine.handle(make_update("n1", 1), 0.5)
    bad = replace(make_update("n2", 1), payload=b"broken")
    updates = [make_update("n0", 1), make_update("n1", 1), bad, make_update("n3", 1)]
    ready = machine.handle(bundled(updates, {}), 1.0)
    assert ready.verdict.outcome is UpdateOutcome.MERGED
    assert [(each.node, each.outcome) for each in ready.refused] == [
        ("n2", UpdateOutcome.QUARANTINED)
    ]
    assert machine.open.contributions.keys() == {("n0", 1), ("n1", 1), ("n3", 1)}


def test_what_a_gateway_admitted_in_time_is_weighed_as_then_however_late_it_comes() -> None:
    machine = make_aggregator()
    machine.handle(seen("elsewhere", 99), 0.0)
    machine.checkpoint = replace(machine.checkpoint, version=1000)
    machine.statistics = {1000: Statistics(7)}
    late = make_update("n0", 1, base_version=3)
    refused = machine.handle(late, 1.0).verdict
    assert refused.outcome is UpdateOutcome.REJECTED
    assert machine.handle(bundled([late], {3: Statistics(40)}), 1.0).refused == ()
    assert machine.open.groups[3].examples_cap == 40


def encoded(payloads: list[bytes], *, num_groups: int = 1) -> PartialSums:
    updates = [make_update(f"n{base}", 1, base_version=base) for base in range(num_groups)]
    return sums_of("gateway", 1, None, partial_of(updates), "", payloads)


def sums(value: float, size: int = SIZE) -> bytes:
    return codec.encode(np.full(size, value, np.float32), None).payload


@pytest.mark.parametrize(
    "content",
    [
        encoded([sums(1.0, SIZE + 1)]),
        encoded([sums(2.0**20 + 1)]),
        encoded([sums(1.0), sums(1.0)]),
        encoded([sums(1.0)], num_groups=2),
        encoded([b"broken"]),
        encoded([sums(1.0)] * (GROUPS_MAX + 1), num_groups=GROUPS_MAX + 1),
        bundle_of("gateway", 1, None, [], "", {}),
        bundle_of("gateway", 1, None, [pack(make_update("n0", 1))] * 2, "", {}),
        bundle_of("gateway", 1, None, [b"broken"], "", {}),
    ],
)
def test_malformed_sums_and_bundles_are_quarantined(content: PartialSums | Bundle) -> None:
    machine = make_aggregator()
    machine.statistics = {base: Statistics() for base in range(GROUPS_MAX + 1)}
    machine.checkpoint = make_checkpoint(GROUPS_MAX)
    verdict = machine.handle(content, 1.0).verdict
    assert (verdict.outcome, verdict.reason) == (UpdateOutcome.QUARANTINED, Reason.CONTENT)


def with_norm(partial: Partial, norm: float) -> None:
    for key, item in partial.contributions.items():
        partial.contributions[key] = replace(item, norm=norm)


@pytest.mark.parametrize(
    ("change", "code"),
    [
        (lambda p: p.groups[0].sums.fill(2**42 + 1), Reason.TOO_LARGE),
        (lambda p: p.groups[0].sums.fill(-(2**43)), Reason.TOO_LARGE),
        (lambda p: setattr(p.groups[0], "examples_cap", 1 << 61), Reason.PARTIAL),
        (lambda p: setattr(p.groups[0], "examples_cap", -1), Reason.PARTIAL),
        (lambda p: with_norm(p, 1e308), Reason.NORM),
        (lambda p: with_norm(p, -5.0), Reason.NORM),
        (lambda p: setattr(p, "integers", np.zeros(3, np.int64)), Reason.LAYOUT),
    ],
)
def test_sums_that_could_overflow_or_do_not_fit_are_quarantined(change, code: Reason) -> None:
    machine, partial = make_aggregator(), partial_of([make_update("n0", 1)], cap=1 << 16)
    change(partial)
    verdict = machine.handle(sums_of("gateway", 1, None, partial), 1.0).verdict
    assert (verdict.outcome, verdict.reason) == (UpdateOutcome.QUARANTINED, code)
    assert not machine.open.contributions


def busy_cloud() -> Aggregator:
    """Forty versions of four honest nodes; what they send has a norm of 0.3."""
    machine, rng = make_aggregator(), np.random.default_rng(0)
    for node in range(4):
        machine.handle(seen(f"n{node}"), 0.0)
    for seq in range(40):
        delta = rng.normal(0, 0.1, SIZE).astype(np.float32)
        update = make_update(f"n{seq % 4}", seq, delta, base_version=machine.checkpoint.version)
        machine.handle(update, float(seq))
    machine.handle(seen("elsewhere", 99), 40.0)
    return machine


def claimed(machine: Aggregator, base: int, **said: float) -> PartialSums:
    """One update of norm 0.3 as a gateway may lie about it."""
    usual = machine.statistics.get(base, Statistics(400))
    update = make_update("car", 1, 0.1, base_version=base)
    partial = Partial()
    partial.add(update, codec.parse(update.payload, SIZE), usual)
    group = partial.groups[base]
    group.examples_cap = said.pop("examples_cap", group.examples_cap)
    group.sums *= int(said.pop("times", 1))
    key, item = next(iter(partial.contributions.items()))
    partial.contributions[key] = replace(item, **said)
    return sums_of("gateway", 1, None, partial)


@pytest.mark.parametrize("base", ["newest", "forgotten"])
@pytest.mark.parametrize(
    ("lie", "code"),
    [
        ({"times": 10_000, "mass": 1}, Reason.COUNTS),
        ({"mass": 1 << 40, "examples": 1 << 40}, Reason.COUNTS),
        ({"mass": 1 << 40, "examples": 1 << 40, "examples_cap": 1 << 40}, Reason.PARTIAL),
    ],
)
def test_a_partial_cannot_claim_another_weight_than_its_updates_have(
    base: str, lie: dict[str, float], code: Reason
) -> None:
    machine = busy_cloud()
    version = machine.checkpoint.version
    if base == "forgotten":
        del machine.statistics[version - 5]
        version -= 5
    honest = replace(claimed(machine, version), seq=2)
    lying = claimed(machine, version, **lie)
    verdict = machine.handle(lying, 50.0).verdict
    assert (verdict.outcome, verdict.reason) == (UpdateOutcome.QUARANTINED, code)
    assert not machine.open.contributions
    assert machine.handle(honest, 50.0).verdict.outcome is UpdateOutcome.MERGED


@pytest.mark.parametrize("base", ["newest", "older", "forgotten"])
@pytest.mark.parametrize("lie", [{"times": 10_000}, {"times": 10_000, "norm": 2800.0}])
def test_a_partial_moves_the_model_no_further_than_its_updates_could(base, lie) -> None:
    machine = busy_cloud()
    before = machine.checkpoint
    version, limit = before.version - 5 * (base != "newest"), machine.statistics[before.version]
    if base == "forgotten":
        del machine.statistics[version]

    verdict = machine.handle(claimed(machine, version, **lie), 50.0).verdict
    machine.handle(Tick(), 99.0)

    assert verdict.outcome is UpdateOutcome.MERGED
    assert 0 < np.linalg.norm(machine.checkpoint.vector - before.vector) <= limit.norm_limit


def test_a_bundle_cannot_say_what_was_usual_beyond_what_can_have_been() -> None:
    machine = busy_cloud()
    del machine.statistics[3]
    usual_now = max(each.norm_median for each in machine.statistics.values())
    huge = make_update("car", 1, 1000.0, base_version=3, examples=1 << 40)
    for usual in (Statistics(1 << 41, 1e9), Statistics()):
        verdict = machine.handle(bundled([huge], {3: usual}), 50.0).verdict
        assert verdict.outcome is UpdateOutcome.MERGED
        assert machine.open.mass.total <= EXAMPLES_CAP_FIRST
        moves = np.linalg.norm(work_in(machine.open)) / machine.open.mass.total
        assert moves <= 1.01 * CHANGE_MAX * RECIPE.weighing.norm_limit_medians * usual_now
        machine.open, machine.seen = Partial(), Seen()


@pytest.mark.parametrize("form", [PartialForm.BUNDLE, PartialForm.EXACT])
@pytest.mark.parametrize("lies_first", [False, True])
def test_what_a_gateway_says_was_usual_changes_nothing_of_anothers_work(
    form: PartialForm, *, lies_first: bool
) -> None:
    """What was usual at a forgotten version is known from gateways only, and weighs work on it."""
    machine = busy_cloud()
    del machine.statistics[3]

    def send(gateway: str, cap: int, seq: int = 1) -> UpdateOutcome:
        update, usual = make_update(f"car-{gateway}", 1, base_version=3), Statistics(cap, 0.3)
        arrived: Bundle | PartialSums = bundled([update], {3: usual})
        if form is PartialForm.EXACT:
            partial = Partial()
            partial.add(update, codec.parse(update.payload, SIZE), usual)
            arrived = sums_of("", 1, None, partial)
        arrived = replace(arrived, node=gateway, seq=seq)
        return machine.handle(arrived, 50.0).verdict.outcome

    if lies_first:
        assert send("lying", 1) is UpdateOutcome.MERGED
        assert (
            send("honest", 400) is UpdateOutcome.REJECTED
        )  # It comes again with the next version.
        assert machine.handle(Tick(), 60.0).new_version is not None
    assert send("honest", 400, seq=2) is UpdateOutcome.MERGED
    assert send("lying", 1, seq=2) is UpdateOutcome.REJECTED
    assert machine.open.contributions.keys() == {("car-honest", 1)}
    np.testing.assert_allclose(work_in(machine.open), 100 * 0.1, rtol=1e-6)
