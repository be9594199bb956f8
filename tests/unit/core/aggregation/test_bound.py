"""Work passes one bound on every way into the model, however early or late it comes."""

import json
from dataclasses import replace
from itertools import chain

import numpy as np
import pytest

from hetertrain_cloud.aggregator.journal import new_machine
from hetertrain_cloud.aggregator.merge.rules import JobRules
from hetertrain_cloud.aggregator.upgrade.old_recipes import RECIPES
from hetertrain_core import codec
from hetertrain_core.aggregation.bound import Start
from hetertrain_core.aggregation.norm_budget import NormBudget
from hetertrain_core.aggregation.pacing.fleet_view import FleetView
from hetertrain_core.aggregation.relay import bundle_of, sums_of
from hetertrain_core.aggregation.update import Partial
from hetertrain_core.learning.layout import ParameterLayout
from hetertrain_core.learning.policy import SYNC_PRESETS, Statistics, WeightPolicy
from hetertrain_core.learning.strategies import AUTO, StrategyConfig
from hetertrain_core.protocol.events import AggregationRecord, Attendance
from hetertrain_core.protocol.frames import pack
from hetertrain_core.protocol.messages import UpdateOutcome
from hetertrain_core.protocol.model import Checkpoint
from tests.support.builders import SIZE, make_update

LAYOUT = ParameterLayout.of({"weight": np.zeros(SIZE, np.float32)}, ["weight"])
WAYS = "direct", "bundle", "sums", "encoded", "chain"


def cloud_at(value, layout=LAYOUT, **more):
    first = Checkpoint(0, np.full(layout.size, value, np.float32), np.empty(0, np.int64))
    cloud = new_machine(
        layout, first, SYNC_PRESETS["sap"], WeightPolicy(fleet_share=0.0), "", **more
    )
    cloud.view = FleetView(is_apart=True)
    return cloud


def update_of(cloud, node, norm, base=None):
    """Return an update of this norm, or with these values, on the newest version or on ``base``."""
    version, delta = cloud.checkpoint.version, norm / SIZE**0.5 if np.isscalar(norm) else norm
    made = make_update(node, version, delta, base_version=version if base is None else base)
    return replace(made, layout=cloud.gate.layout)


def moved_by(cloud, content):
    before = cloud.checkpoint.vector
    assert cloud.handle(content, 0.0).verdict.outcome is UpdateOutcome.MERGED
    return np.linalg.norm(cloud.checkpoint.vector - before)


def train(cloud, norms):
    for index, norm in enumerate(norms):
        moved_by(cloud, update_of(cloud, f"n{index % 5}", norm))


def carried(update, way, usual):
    """Return the content that brings an update to the cloud."""
    if way == "direct":
        return update
    if way == "bundle":
        return bundle_of("gateway", 1, None, [pack(update)], "", {update.base_version: usual})
    (partial := Partial()).add(update, codec.parse(update.payload, SIZE), usual)
    floats = np.float32(partial.groups[update.base_version].sums * 2.0**-codec.FRACTION_BITS)
    payloads = [codec.encode(floats, None).payload] * (way != "sums")
    return replace(sums_of("gateway", 1, None, partial, "", payloads), is_chain=way == "chain")


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("value", [0.0, 50.0], ids=["zeros", "weights"])
@pytest.mark.parametrize(("base", "versions"), [(0, 40), (2, 40), (0, 100), (2, 100)])
def test_late_work_is_shortened_to_the_trained_models_threshold(way, value, base, versions):
    if way == "direct" and versions > 64:
        versions = 60  # A node's own update is refused after that.
    cloud = cloud_at(value)
    train(cloud, [10.0] * 3)
    usual = cloud.statistics[base]
    train(cloud, [0.1] * versions)
    late = update_of(cloud, "late", 1000.0, base)

    least = 0.006 if way == "chain" else 0.02  # A young chain gets a sixteenth of a usual update.
    assert least < moved_by(cloud, carried(late, way, usual)) < 0.31


def backlog_of(cloud, nodes, way, base, gateway="gateway"):
    """Return a gateway's batch with one turn of norm 1 for each of these names."""
    usual, partial = cloud.statistics[base], Partial()
    updates = [replace(update_of(cloud, n, 1.0, base), seq=100 + i) for i, n in enumerate(nodes)]
    if way == "bundle":
        return bundle_of(gateway, 1, None, list(map(pack, updates)), "", {base: usual})
    for update in updates:
        partial.add(update, codec.parse(update.payload, SIZE), usual)
    return sums_of(gateway, 1, None, partial, "", [])


@pytest.mark.parametrize("way", ["bundle", "sums"])
def test_the_backlogs_of_all_cells_together_correct_an_error_at_most_once(way):
    cloud = cloud_at(50.0)
    cloud.adopt(cloud.policy, WeightPolicy(), "")
    cloud.begin(JobRules())
    cells = {gateway: [f"{gateway}{index}" for index in range(3)] for gateway in "abc"}
    for node in chain(*cells.values()):
        moved_by(cloud, update_of(cloud, node, 1.0))

    moves = [moved_by(cloud, backlog_of(cloud, 2 * cells[name], way, 9, name)) for name in cells]

    assert moves[0] == pytest.approx(1 / 3, rel=1e-3)
    assert 0.8 < sum(moves) <= 1


@pytest.mark.parametrize("way", WAYS[:4])
@pytest.mark.parametrize(
    ("base", "lag", "least", "most"), [(4, 1, 0.8, 0.9), (4, 15, 0.05, 0.07), (200, 15, 0.35, 0.5)]
)
def test_a_late_turn_counts_little_while_the_model_is_young(way, base, lag, least, most):
    cloud = cloud_at(50.0)
    train(cloud, [1.0] * (base + lag))
    late = carried(update_of(cloud, "late", 1.0, base), way, cloud.statistics[base])

    assert least < moved_by(cloud, late) < most


def test_late_work_gives_the_same_bits_on_each_exact_way():
    digests = set()
    for way in WAYS[:3]:
        cloud = cloud_at(50.0)
        train(cloud, [10.0] * 3 + [0.1] * 20)
        moved_by(cloud, carried(update_of(cloud, "late", 100.0, 2), way, cloud.statistics[2]))
        digests.add(cloud.checkpoint.digest())

    assert len(digests) == 1


@pytest.mark.parametrize("way", WAYS)
def test_a_runs_first_update_moves_the_model_by_its_norm_at_most(way):
    cloud = cloud_at(2 / SIZE**0.5)
    first = carried(update_of(cloud, "faulty", 1000.0), way, cloud.statistics[0])

    assert moved_by(cloud, first) == pytest.approx(2, rel=1e-3)


@pytest.mark.parametrize("way", WAYS)
def test_a_runs_first_update_moves_a_trained_model_by_a_small_share_of_its_norm(way):
    cloud = cloud_at(64 / SIZE**0.5, start=Start.PARTLY_TRAINED)
    first = carried(update_of(cloud, "faulty", 1000.0), way, cloud.statistics[0])

    assert moved_by(cloud, first) == pytest.approx(0.5, rel=1e-2)


def trained_cloud(**more):
    return cloud_at(64 / SIZE**0.5, start=Start.TRAINED, strategy=StrategyConfig(AUTO), **more)


def test_a_trained_models_threshold_follows_nodes_that_agree_even_after_a_restart():
    cloud, again, old = trained_cloud(), trained_cloud(), trained_cloud(recipe=RECIPES["0.9+turns"])
    train(cloud, [10.0] * 5)
    again.restore(json.loads(json.dumps(cloud.snapshot())))

    assert again.fleet == cloud.fleet

    train(cloud, [10.0] * 3)
    train(old, [10.0] * 8)

    assert cloud.statistics[8].norm_median == pytest.approx(10.0, rel=0.5)
    assert old.statistics[8].norm_median == old.fleet.ceiling < 0.2


@pytest.mark.parametrize(("recipe", "is_lifted"), [("0.11", False), ("0.10", True)])
def test_a_lifted_threshold_falls_to_the_ceiling_when_statistics_are_fixed(recipe, is_lifted):
    cloud, rng = trained_cloud(recipe=RECIPES[recipe]), np.random.default_rng(0)
    train(cloud, [10.0] * 8)
    for index in range(5):  # The nodes no longer agree.
        moved_by(cloud, update_of(cloud, f"n{index}", -rng.random(SIZE, np.float32)))
    cloud.replay(update_of(cloud, "n0", 10.0))

    cloud.replay(AggregationRecord(14, None, Attendance(1, True), recipe, {"norm": ((0,), (1,))}))

    assert (cloud.statistics[14].norm_median > 2 * cloud.fleet.ceiling) is is_lifted


def pushed_by(senders, recipe="0.11"):
    """Tell for each version of a fleet that is together whether momentum has moved it."""
    found = []
    clouds = [
        cloud_at(50.0, strategy=StrategyConfig(name), recipe=RECIPES[recipe])
        for name in (AUTO, "fedavg")
    ]
    for node in senders:
        moves = []
        for cloud in clouds:
            cloud.view = FleetView()
            moves.append(moved_by(cloud, replace(update_of(cloud, node, 10.0), steps=10)))
        found.append(moves[0] > 1.01 * moves[1])
    return found


def test_a_node_gets_momentum_only_while_another_contributes():
    pushed = pushed_by("aaaaaa" + "baba" + "aaaaaa")

    assert not any(pushed[:7] + pushed[-3:])
    assert all(pushed[7:10])
    assert any(pushed_by("aaaaaa", "0.10"))


def test_a_lone_node_still_lifts_a_trained_models_threshold():
    cloud = trained_cloud()
    cloud.view = FleetView()
    for _ in range(10):
        moved_by(cloud, update_of(cloud, "car", 10.0))

    assert cloud.statistics[10].norm_median == pytest.approx(10.0, rel=1e-3)


@pytest.mark.parametrize("healthy", [0, 2])
def test_a_node_that_agrees_with_itself_does_not_lift_a_trained_models_threshold(healthy):
    cloud = trained_cloud()
    for index in range(healthy):
        moved_by(cloud, update_of(cloud, f"n{index}", 10 * np.eye(SIZE, dtype=np.float32)[index]))
    for _ in range(10):
        moved_by(cloud, update_of(cloud, "faulty", 1000.0))

    assert cloud.statistics[healthy + 10].norm_median == cloud.fleet.ceiling < 0.25


def test_a_trained_models_threshold_doubles_in_89_versions_of_noise():
    cloud, rng = trained_cloud(), np.random.default_rng(0)
    for index in range(89):
        sign = np.float32(10 * (-1) ** index)
        moved_by(cloud, update_of(cloud, f"n{index % 5}", sign * rng.random(SIZE, np.float32)))

    assert 3 * cloud.statistics[89].norm_median == pytest.approx(1.0, rel=2e-2)


def test_under_another_strategy_it_doubles_in_34_versions_and_survives_a_restart():
    cloud, again = cloud_at(64 / SIZE**0.5, start=Start.TRAINED), cloud_at(1.0)
    train(cloud, [10.0] * 34)
    again.restore(json.loads(json.dumps(cloud.snapshot())))

    assert 3 * cloud.statistics[34].norm_median == pytest.approx(1.0, rel=2e-2)
    assert again.fleet.ceiling == cloud.fleet.ceiling

    train(cloud, [10.0] * 200)

    assert cloud.statistics[234].norm_median == pytest.approx(10.0, rel=1e-3)


@pytest.mark.parametrize("place", [0, 1])
def test_a_faulty_node_among_the_first_does_not_lift_the_threshold(place):
    cloud, norms = cloud_at(2 / SIZE**0.5), [0.1, 0.1]
    norms.insert(place, 1000.0)
    train(cloud, norms)

    assert moved_by(cloud, update_of(cloud, f"n{place}", 1000.0)) < 1


def test_a_rollback_keeps_the_threshold_of_the_trained_model():
    old = cloud_at(50.0)
    cloud = new_machine(
        LAYOUT, old.checkpoint, old.policy, old.weights, "", earlier=Statistics(9, 1)
    )

    assert moved_by(cloud, update_of(cloud, "faulty", 1000.0)) == pytest.approx(3, rel=1e-3)


@pytest.mark.parametrize("way", WAYS)
def test_no_merge_takes_a_running_variance_to_zero(way):
    layout = ParameterLayout.of({"running_var": np.ones(SIZE, np.float32)}, ())
    cloud, delta = cloud_at(0.1, layout), np.zeros(SIZE, np.float32)
    delta[:3] = -0.5, -0.099, -0.01

    moved_by(cloud, carried(update_of(cloud, "car", delta), way, cloud.statistics[0]))

    assert cloud.checkpoint.vector[:4] == pytest.approx([0.098, 0.05, 0.09, 0.1], rel=1e-3)


@pytest.mark.parametrize(("base", "kept"), [(1, 0.001), (0, 0.0125)], ids=["current", "late"])
def test_only_current_work_may_take_a_running_variance_almost_to_zero(base, kept):
    layout = ParameterLayout.of({"running_var": np.ones(SIZE, np.float32)}, ())
    cloud, delta = cloud_at(0.1, layout), np.zeros(SIZE, np.float32)
    delta[1] = 0.1
    moved_by(cloud, update_of(cloud, "first", delta))
    delta[:2] = -0.099 / cloud.weights.discount(1 - base), 0.0

    moved_by(cloud, carried(update_of(cloud, "car", delta, base), "sums", cloud.statistics[base]))

    assert cloud.checkpoint.vector[0] == pytest.approx(kept, rel=0.01)


@pytest.mark.parametrize("value", [0.0, 50.0], ids=["zeros", "weights"])
@pytest.mark.parametrize(("examples", "num_admitted"), [(100, 4), (800, 2), (10_000, 0)])
def test_a_flood_gains_nothing_by_naming_the_first_version(value, examples, num_admitted):
    cloud, budget = cloud_at(value), NormBudget()
    first, newest = cloud.statistics[0], Statistics(examples_cap=400, norm_median=0.1)
    lie = replace(update_of(cloud, "liar", 5.0), examples=examples)
    refusals = [budget.refuse(lie, codec.parse(lie.payload, SIZE), first, newest) for _ in range(9)]
    assert refusals.count(None) == num_admitted
