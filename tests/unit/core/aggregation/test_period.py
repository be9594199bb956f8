"""The period that an aggregator announces."""

from dataclasses import replace

import pytest

from hetertrain_cloud.schemas.options.job_options import JobOptions
from hetertrain_core.aggregation.pacing.period import Period
from hetertrain_core.learning.tiers import TIERS
from hetertrain_core.protocol.events import NodeGone, Tick
from hetertrain_core.protocol.messages import GATEWAY_ROLE
from tests.support.builders import make_aggregator, make_update, seen
from tests.support.cloud.alerts import ago, of_job


def cars(*step_seconds, **said):
    return [replace(seen(f"n{i}"), step_seconds=s, **said) for i, s in enumerate(step_seconds)]


def timings(events, size=1000, versions=30, **options):
    """Return the pace, the cut's deadline, the interval of synchronisations and their deadline."""
    job = JobOptions(**options)
    period = Period(job.adaptive_timings(), TIERS)
    for event in events:
        period.on_member(event)
    for version in range(versions):
        period.advance(job.sync_policy(), size, period.seconds if version else 0.0)
    found = period.applied_to(job.sync_policy())
    return found.pace_seconds, found.cut_seconds, found.sync_seconds, found.sync_deadline_seconds


def gateway(step_seconds):
    return replace(seen("edge", active=5), role=GATEWAY_ROLE, step_seconds=step_seconds)


@pytest.mark.parametrize(
    ("events", "pace"),
    [
        ([], 1),
        (cars(0.5, 1, 9), 10),
        (cars(0.06), 0.6),
        (cars(0.001), 0.4),
        (cars(600), 120),
        pytest.param(cars(1, 1e300), 10, id="half of the fleet overstates"),
        pytest.param(cars(1e-9, 1, 1), 10, id="a minority understates"),
        pytest.param(cars(0, 0, 1000), 1, id="the liar reports first"),
        pytest.param([*cars(9, 9, 1), NodeGone("n0")], 10, id="parked"),
        pytest.param([*cars(9, 9, 1), *cars(9, active=0)], 10, id="resting"),
        pytest.param([*cars(9, 9), gateway(2)], 20, id="a gateway counts for its cell"),
        pytest.param([*cars(9), gateway(0)], 1, id="a gateway without a step time"),
        pytest.param([gateway(0.01)], 1, id="unknown links"),
        pytest.param(cars(*[0.01] * 70), 0.7, id="many updates a second"),
    ],
)
def test_the_period_is_ten_steps_of_the_median_node(events, pace):
    scale = max(1, pace)
    assert timings(events) == (pace, 2 * scale, 20 * scale, scale)


@pytest.mark.parametrize(("tier", "pace"), [("t1", 1), ("t2", 0.88), ("t3", 0.4)])
def test_the_period_is_shortened_only_where_links_have_room(tier, pace):
    assert timings(cars(0.01, tier=tier), size=500_000)[0] == pace


def test_a_slow_first_step_does_not_hold_up_the_second_version():
    assert timings(cars(60, 60), versions=1)[0] == 1.3


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"pace_seconds": 1}, (1, 2, 20, 1)),
        ({"cut_seconds": 2, "sync_deadline_seconds": 1}, (30, 2, 600, 1)),
        ({"sync_seconds": 20}, (10, 20, 20, 10)),
        ({"pace_steps": 2}, (6, 12, 120, 6)),
        ({"policy": "fedbuff"}, (None, 2, None, 1)),
    ],
)
def test_an_option_that_is_set_keeps_its_value(options, expected):
    assert timings(cars(3), **options) == expected


def version_with(steps):
    """Return the version after some passes in which three nodes claim these steps."""
    machine = make_aggregator()
    machine.optimizer.adopt(JobOptions().strategy_config())
    machine.handle(seen("cell", active=3), 0.0)
    for seq in range(9):
        node = seq % 3
        update = make_update(f"n{node}", seq, 0.1 + node, base_version=seq, steps=steps[node])
        machine.handle(update, 2.0 * seq)
        machine.handle(Tick(), 2.0 * seq + 2)
        machine.restore(machine.snapshot())
    assert machine.checkpoint.version == 9
    return machine.checkpoint.digest()


@pytest.mark.parametrize("claimed", [1, 10**9])
def test_a_node_that_lies_about_its_steps_changes_nothing(claimed):
    assert version_with((claimed, 3, 3)) == version_with((3, 3, 3)) != version_with((4, 4, 4))


def test_a_stretched_period_compresses_as_the_usual_one_does():
    usual, fixed = JobOptions().sync_policy(), JobOptions(pace_seconds=10).sync_policy()
    assert replace(usual, pace_seconds=10).tolerance(10) == usual.tolerance(1)
    assert fixed.tolerance(10) == usual.tolerance(10) < usual.tolerance(1)


def test_a_period_that_has_just_grown_is_no_stall():
    last = ago(90)[-1]
    assert of_job(times=(*ago(330), last - 180, last - 100, last)) == []
    assert [alert.code for alert in of_job(times=ago(90))] == ["job_stalled"]


@pytest.mark.parametrize(("step_seconds", "pace"), [(1, 20), (0.01, 3)])
def test_a_large_model_has_a_longer_period(step_seconds, pace):
    assert timings(cars(step_seconds), size=12_000_000)[0] == pace
