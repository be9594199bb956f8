"""The state machine of a gateway."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

from hetertrain_core.aggregation.gate import Gate
from hetertrain_core.aggregation.queue import BATCH_UPDATES_MAX
from hetertrain_core.aggregation.relay import sums_of
from hetertrain_core.aggregation.update import BaseGroup, Contribution, Partial
from hetertrain_core.learning.policy import SYNC_PRESETS, Statistics, SyncPolicy, WeightPolicy
from hetertrain_core.protocol.events import Tick
from hetertrain_core.protocol.frames import pack
from hetertrain_core.protocol.messages import (
    QUARANTINED_MAX,
    Flushed,
    Pull,
    Sync,
    Update,
    UpdateOutcome,
    Verdict,
)
from hetertrain_core.protocol.model import Model
from hetertrain_edge.updates.gateway import (
    CELL_SHARE,
    REFUSED_SECONDS,
    BatchPolicy,
    ForwardedBatch,
    Gateway,
)
from tests.support.builders import (
    LAYOUT,
    SIZE,
    make_aggregator,
    make_model,
    make_update,
    seen,
)

SAP = replace(SYNC_PRESETS["sap"], cut_fraction=0.25, sync_quorum=1.0, sync_deadline_seconds=3.0)


def make_gateway(members: int = 4) -> Gateway:
    gate = Gate(LAYOUT, SIZE, 0, SAP.max_lag)
    gateway = Gateway(
        gate=gate, policy=SAP, weights=WeightPolicy(), version=0, statistics={0: Statistics()}
    )
    for number in range(members):
        gateway.members.handle(seen(f"n{number}"))
    return gateway


def flying(gateway: Gateway) -> None:
    """Have something in flight, so that all that comes waits."""
    gateway.in_flight = ForwardedBatch((), gateway.gate.run_id)


def summed(gateway: Gateway, updates: list[Update], batch: ForwardedBatch) -> Partial:
    """Add up a batch as a gateway does when it goes."""
    partial = Partial()
    for update in updates:
        if (update.node, update.seq) in batch.keys:
            gateway.add_to(partial, update)
    return partial


def announced(
    version: int,
    *bases: int,
    run_id: str = "",
    policy: SyncPolicy = SAP,
    weights: WeightPolicy | None = None,
) -> Model:
    statistics = {base: Statistics() for base in bases}
    return make_model(
        version,
        run_id=run_id,
        policy=policy,
        weights=weights or WeightPolicy(),
        statistics=statistics,
    )


def test_one_partial_is_in_flight_and_updates_gather_meanwhile() -> None:
    gateway = make_gateway()
    assert gateway.handle(make_update("n0", 1), 1.0).forward is not None
    assert gateway.handle(make_update("n1", 1), 1.1).forward is None
    assert gateway.handle(make_update("n2", 1), 9.0).forward is None
    ready = gateway.handle(Verdict(node="gateway", seq=1, outcome=UpdateOutcome.MERGED), 9.1)
    assert ready.forward is not None
    assert ready.forward.keys == (("n1", 1), ("n2", 1))


def test_a_gateway_asks_its_own_laggards_once_for_what_they_have() -> None:
    gateway, pulls = make_gateway(), []
    for node in ("n0", "n1"):
        gateway.handle(make_update(node, 1), 1.0)
    for version in range(1, 40):
        pulls.append(gateway.handle(announced(version, version), 1.0 + version).pulls)
        update = make_update("n0", 1 + version, base_version=version)
        assert gateway.handle(update, 1.0 + version).pulls == ()
    assert SAP.pull_lag == 16
    assert pulls.index(("n1",)) == 16
    assert pulls.count(()) == 38 - 1


def test_a_gateways_own_rhythm_decides_by_time_or_size_and_a_sync_or_pull_still_flushes() -> None:
    gateway = make_gateway()
    gateway.batch_policy = BatchPolicy(60.0, num_bytes=2000)
    assert gateway.handle(make_update("n0", 1), 1.0).wake_at == 61.0
    for seq, node in enumerate(("n1", "n2"), 1):
        assert gateway.handle(make_update(node, seq), 2.0).forward is None
    assert gateway.handle(Tick(), 60.9).forward is None
    assert gateway.handle(Tick(), 61.0).forward is not None
    gateway.handle(Verdict(node="gateway", seq=1, outcome=UpdateOutcome.MERGED), 62.0)
    sizes = []
    for seq in range(10, 20):
        sizes.append(gateway.waiting.num_bytes)
        if gateway.handle(make_update("n0", seq), 63.0).forward is not None:
            break
    assert 1000 < sizes[-1] < 2000
    gateway.handle(Verdict(node="gateway", seq=2, outcome=UpdateOutcome.MERGED), 64.0)
    gateway.handle(make_update("n0", 20), 65.0)
    assert gateway.handle(Pull(), 66.0).forward is not None


def test_a_gateway_weighs_exactly_as_the_cloud_would() -> None:
    gateway, direct, through = make_gateway(), make_aggregator(), make_aggregator()
    updates = [make_update(f"n{n}", 1, 0.1 + n, examples=50 + n, steps=3 + n) for n in range(3)]
    for machine in (direct, through):
        machine.handle(seen("gateway", 99), 0.0)
    flying(gateway)
    for update in updates:
        gateway.handle(update, 1.0)
        direct.handle(update, 1.0)
    forward = gateway.handle(Verdict(node="g", seq=0, outcome=UpdateOutcome.MERGED), 1.1).forward
    partial = summed(gateway, updates, forward)
    through.handle(sums_of("gateway", 1, None, partial), 1.2)
    assert through.open.digest() == direct.open.digest()


def test_after_a_new_configuration_a_gateway_weighs_all_that_it_has_as_the_cloud_would() -> None:
    """What was collected before it, too."""
    weights = WeightPolicy(lag_exponent=1.0)
    policy = replace(SAP, max_lag=3, cut_seconds=60.0)
    usual = {0: Statistics(400, 1.0)}
    gateway, cloud = make_gateway(), make_aggregator(SAP, weights)
    gateway.statistics = dict(usual)
    cloud.statistics = dict(usual)
    cloud.handle(seen("elsewhere", 99), 0.0)
    flying(gateway)
    updates = [make_update(f"n{n}", 1, 0.1 + n, steps=40 + n) for n in range(4)]
    for number, update in enumerate(updates):
        if number == 2:
            gateway.handle(announced(1, policy=policy, weights=weights), 1.0)
        gateway.handle(update, 1.0)
        cloud.handle(update, 1.0)
    assert (gateway.policy, gateway.gate.max_lag) == (policy, 3)

    forward = gateway.handle(Verdict(node="g", seq=0, outcome=UpdateOutcome.MERGED), 70.0).forward
    assert summed(gateway, updates, forward).digest() == cloud.open.digest()


def test_a_sync_is_relayed_with_time_left_for_the_way_to_the_cloud() -> None:
    gateway = make_gateway(2)
    notice = gateway.handle(Sync(sync=4, deadline_seconds=10.0), 1.0).sync
    assert notice == Sync(sync=4, deadline_seconds=pytest.approx(10.0 * CELL_SHARE))
    gateway.handle(make_update("n0", 1, sync=4), 1.1)
    ready = gateway.handle(Flushed(node="n1", sync=4), 1.2)
    assert ready.forward is not None
    assert ready.forward.sync == 4


def test_a_silent_vehicle_delays_a_sync_to_the_cells_deadline_at_most() -> None:
    gateway = make_gateway(2)
    gateway.handle(Sync(sync=4, deadline_seconds=10.0), 1.0)
    assert gateway.handle(Tick(), 7.9).flushed is None
    assert gateway.handle(Tick(), 8.0).flushed == 4


def test_what_the_cloud_has_of_a_refused_batch_is_done_with_and_the_rest_goes_again() -> None:
    gateway = make_gateway()
    flying(gateway)
    for node in ("n0", "n1"):
        gateway.handle(make_update(node, 1), 1.0)
    gateway.handle(Verdict(node="gateway", seq=0, outcome=UpdateOutcome.MERGED), 1.1)
    verdict = Verdict(node="gateway", seq=1, outcome=UpdateOutcome.REJECTED, known=(("n0", 1),))
    ready = gateway.handle(verdict, 1.2)
    assert ready.done == (("n0", 1),)
    assert ready.forward.keys == (("n1", 1),)


def test_after_a_refusal_nothing_goes_up_until_a_version_came_or_a_while_has_passed() -> None:
    gateway = make_gateway()
    gateway.handle(make_update("n0", 1), 1.0)
    for refused_at in (1.1, 40.0):
        gateway.handle(Verdict(node="gateway", seq=1, outcome=UpdateOutcome.REJECTED), refused_at)
        held = gateway.handle(Tick(), refused_at + REFUSED_SECONDS - 0.1)
        assert (held.forward, held.wake_at) == (None, refused_at + REFUSED_SECONDS)
        assert gateway.waiting_for().code == "version"
        if refused_at == 1.1:
            ready = gateway.handle(Tick(), refused_at + REFUSED_SECONDS)
        else:
            ready = gateway.handle(announced(1), refused_at + 29.95)
        assert ready.forward.keys == (("n0", 1),)


def test_after_a_rollback_the_new_runs_work_goes_up_at_once() -> None:
    gateway = make_gateway(members=1)  # There is nobody else to wait for.
    gateway.handle(make_update("n0", 1), 1.0)
    gateway.handle(announced(1, 1, run_id="another"), 2.0)
    gateway.handle(Verdict(node="gateway", seq=1, outcome=UpdateOutcome.REJECTED), 3.0)
    update = replace(make_update("n0", 2, base_version=1), run_id="another")
    assert gateway.handle(update, 4.0).forward is not None


def test_an_update_is_durable_before_its_verdict_and_a_repeat_is_a_duplicate() -> None:
    gateway = make_gateway()
    first = gateway.handle(make_update("n0", 1), 1.0)
    again = gateway.handle(make_update("n0", 1), 1.1)
    assert (first.persist, first.verdict.outcome) == (make_update("n0", 1), UpdateOutcome.MERGED)
    assert (again.persist, again.verdict.outcome) == (None, UpdateOutcome.DUPLICATE)


def test_a_days_updates_go_up_in_batches_that_fit_a_frame_and_none_is_forgotten(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("hetertrain_edge.updates.gateway.BATCH_UPDATES_MAX", 10)
    gateway = make_gateway(2)
    for seq in range(36):
        gateway.handle(make_update(f"n{seq % 2}", seq), float(seq))
    assert len(gateway.waiting) == 35
    batches = []
    while gateway.in_flight is not None:
        batches.append(len(gateway.in_flight.updates))
        gateway.handle(Verdict(node="gateway", seq=1, outcome=UpdateOutcome.MERGED), 99.0)
    assert batches == [1, 10, 10, 10, 5]


@pytest.mark.slow
def test_a_full_partial_fits_a_frame_whatever_its_nodes_are_called() -> None:
    partial = Partial()
    worst = (1 << 61, 1 << 61, 1 << 40, 1 << 40, 1 << 32, 1e300)
    for number in range(BATCH_UPDATES_MAX):
        key = (f"{number:064d}", worst[0])
        partial.contributions[key] = Contribution(key[0], *worst)
    partial.groups[0] = BaseGroup(1, np.zeros(SIZE, np.int64))
    assert sums_of("gateway", 1, None, partial)


def test_statistics_of_waiting_updates_bases_outlive_the_gates_need_of_them() -> None:
    gateway = make_gateway()
    flying(gateway)
    gateway.handle(make_update("n0", 1), 1.0)
    gateway.handle(announced(500, 500), 2.0)
    assert gateway.statistics.keys() == {0, 500}


def test_only_a_run_that_ended_makes_orphans() -> None:
    gateway = make_gateway(2)
    for seq in range(3):
        gateway.handle(make_update("n0", seq), 1.0)
    gateway.handle(announced(9000, 9000), 2.0)
    assert gateway.num_orphaned == 0
    ready = gateway.handle(announced(1, 1, run_id="another"), 3.0)
    assert ready.done == (("n0", 1), ("n0", 2))
    assert gateway.num_orphaned == 2
    gateway.handle(Verdict(node="gateway", seq=1, outcome=UpdateOutcome.REJECTED), 4.0)
    assert (gateway.num_orphaned, gateway.nodes()) == (3, set())
    assert gateway.num_discarded == 3


def test_a_gateway_keeps_its_newest_quarantines_for_the_cloud() -> None:
    gateway = make_gateway()
    for seq in range(QUARANTINED_MAX + 2):
        gateway.handle(make_update("n0", seq, 1e9), 1.0)
    assert [seq for _, seq, _ in gateway.quarantined] == list(range(2, QUARANTINED_MAX + 2))
    assert gateway.quarantined[0] == ("n0", 2, "too_large")


def test_a_cell_that_is_served_an_older_version_after_a_power_cut_is_not_refused() -> None:
    gateway = make_gateway()
    gateway.handle(announced(200, 200), 1.0)
    gateway.serve(7, {7: Statistics()})
    for seq, base in ((1, 7), (2, 200)):
        update = make_update("n0", seq, base_version=base)
        assert gateway.handle(update, 2.0).verdict.outcome is UpdateOutcome.MERGED
    gateway.handle(announced(201, 201), 3.0)
    late = gateway.handle(make_update("n0", 3, base_version=7), 4.0)
    assert late.verdict.outcome is UpdateOutcome.REJECTED


def test_updates_that_go_up_one_by_one_are_no_more_than_the_cloud_takes() -> None:
    gateway = make_gateway()
    flying(gateway)
    gateway.bytes_max = 3000
    for seq in range(1, 12):
        gateway.handle(make_update("n0", seq), 1.0)
    sizes = []
    while gateway.in_flight is not None:
        gateway.handle(Verdict(node="gateway", seq=1, outcome=UpdateOutcome.MERGED), 9.0)
        sizes.append(0 if gateway.in_flight is None else len(gateway.in_flight.updates))
    assert len(sizes) > 2
    assert sum(sizes) == 11
    long = replace(make_update("n" * 64, 1), layout="l" * 64, run_id="r" * 64)
    assert max(sizes) * len(pack(long)) <= gateway.bytes_max


def test_a_reflashed_vehicles_number_is_free_once_the_cloud_has_the_original():
    gateway, update = make_gateway(), make_update("n0", 1, base_version=1)
    assert gateway.handle(make_update("n0", 1), 1.0).forward
    gateway.handle(announced(1, 0, 1), 1.0)
    assert gateway.handle(update, 2.0).persist is None
    gateway.handle(Verdict(node="edge", seq=1, outcome=UpdateOutcome.MERGED), 3.0)
    assert gateway.handle(update, 4.0).persist == update
    assert gateway.handle(Pull(), 5.0).forward
    gateway.handle(Verdict(node="edge", seq=2, outcome=UpdateOutcome.MERGED), 5.0)
    assert gateway.handle(update, 6.0).verdict.outcome is UpdateOutcome.DUPLICATE
