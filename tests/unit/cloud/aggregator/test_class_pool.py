"""Tests of how class shares are written, and of how the cloud pools them."""

import json
from dataclasses import replace

import numpy as np
import pytest

from hetertrain_cloud.aggregator.merge.class_pool import ClassPool, fleet_shares
from hetertrain_core.base.errors import FrameError
from hetertrain_core.learning.classes.shares import decode_shares, encode_shares
from hetertrain_core.protocol.frames import pack, unpack
from hetertrain_core.protocol.messages import CLASSES_MAX, HEAD_CHARACTERS_MAX, HEADS_MAX
from hetertrain_vehicle.worker.class_share import ClassShare
from tests.support.builders import make_config, make_model, make_update

CARS = [f"car-{index:02}" for index in range(12)]
FAULTY, HONEST = CARS[:2], CARS[2:]
USUAL, OTHER, ONLY_RARE = (0.68, 0.3, 0.02), (0.2, 0.78, 0.02), (0.0, 0.0, 1.0)


def report(shares, head="head"):
    return {head: encode_shares(np.array(shares))}


def hear(pool, cars, said, *, fleet=12, left_out=(), base=0):
    """Let each car's report make a version, and return the pool."""
    for car in cars:
        pool.add(car, base, said)
        pool.publish(pool.version + 1, fleet, left_out)
    return pool


def hear_main_classes(pool, cars):
    for index, car in enumerate(cars):
        hear(pool, [car], report(np.eye(4)[index % 3]))
    return pool


def published(pool):
    return decode_shares(pool.shares["head"]).tolist()


def near(shares):
    return pytest.approx(list(shares), abs=0.01)


def test_a_share_takes_one_byte_and_a_rare_class_stays_apart_from_an_absent_one():
    content = encode_shares(np.array([0.9999, 0.0001, 0.0]))
    assert len(content) == 3
    assert decode_shares(content).tolist() == pytest.approx([1, 1e-4, 0], rel=0.5)


@pytest.mark.parametrize(("content", "total"), [(b"", 0), (bytes(4), 0), (b"\xff" * 1024, 1)])
def test_no_bytes_claim_more_than_all_labels(content, total):
    assert decode_shares(content).sum() == pytest.approx(total)


@pytest.mark.parametrize(
    "classes",
    [
        {"head": bytes(CLASSES_MAX + 1)},
        {"h" * (HEAD_CHARACTERS_MAX + 1): b"\1\1"},
        {str(head): b"\1\1" for head in range(HEADS_MAX + 1)},
    ],
    ids=["classes", "name", "heads"],
)
def test_an_update_with_a_report_beyond_the_limits_is_refused(classes):
    with pytest.raises(FrameError):
        unpack(pack(replace(make_update("car", 0, 0.1), classes=classes)))


def test_two_cars_publish_nothing_however_small_their_fleet():
    assert hear(ClassPool(), CARS[:2], report(USUAL), fleet=2).message(make_config()) is None


def test_cars_that_are_alike_get_no_offset_until_three_quarters_have_reported():
    pool = hear(ClassPool(), CARS[:8], report(USUAL))
    assert published(pool) == [0, 0, 0]
    assert published(hear(pool, CARS[8:9], report(USUAL))) == near(USUAL)


def test_64_cars_speak_for_a_large_fleet():
    cars = [str(index) for index in range(64)]
    pool = hear(ClassPool(), cars[1:], report(USUAL), fleet=5000)
    assert not pool.has_quorum
    assert published(hear(pool, cars[:1], report(USUAL), fleet=5000)) == near(USUAL)


def test_equal_shares_are_assumed_for_cars_with_main_classes_until_a_quorum_has_reported():
    pool = hear_main_classes(ClassPool(), CARS[:3])
    assert (published(pool), pool.has_unlike_nodes) == (near([0.25] * 4), False)
    hear_main_classes(pool, CARS[3:9])
    assert (published(pool), pool.has_unlike_nodes) == (near([1 / 3] * 3 + [0]), True)


def test_half_of_a_fleet_speaks_for_it_if_the_others_never_report():
    assert published(hear(ClassPool(), CARS[:6] * 30, report(USUAL))) == near(USUAL)


def test_a_faulty_third_sets_no_shares_however_long_it_reports_alone():
    assert published(hear(ClassPool(), CARS[:4] * 100, report(ONLY_RARE))) == [0, 0, 0]


def test_a_faulty_third_that_reports_alone_cannot_make_the_fleet_seem_unlike():
    assert not hear_main_classes(ClassPool(), CARS[:3] * 100).has_unlike_nodes


@pytest.mark.parametrize("repeats", [1, 50])
def test_a_faulty_minority_that_reports_first_cannot_make_a_rare_class_common(repeats):
    pool, rare_shares = hear(ClassPool(), FAULTY * repeats, report(ONLY_RARE)), []
    for car in HONEST:
        hear(pool, [car], report(USUAL))
        shares = published(hear(pool, FAULTY * repeats, report(ONLY_RARE)))
        if len(set(shares)) > 1:  # Before a quorum, the shares are equal, or there are none.
            rare_shares.append(shares[2])
    assert pool.has_quorum
    assert max(rare_shares) <= 2 * USUAL[2]


@pytest.mark.parametrize(
    "lie",
    [report(USUAL, "a"), report([1.0]), report([0.25] * 4), {"head": b""}, {"head": bytes(3)}],
    ids=["other head", "shorter", "longer", "empty", "zeros"],
)
def test_a_minority_with_other_heads_or_lengths_has_no_say(lie):
    pool = hear(hear(ClassPool(), FAULTY, lie), HONEST, report(USUAL))
    assert list(pool.shares) == ["head"]
    assert published(pool) == near(USUAL)


def test_a_class_that_only_a_few_cars_hold_gets_no_offset_and_the_others_keep_their_ratio():
    nodes = np.array([(0.75, 0.25, 0.0)] * 10 + [ONLY_RARE] * 2)
    assert fleet_shares(nodes).tolist() == near((0.75, 0.25, 0))


def test_each_class_keeps_its_share_if_all_cars_hold_classes_of_their_own():
    assert fleet_shares(np.eye(10)[[0, *range(10)]]).tolist() == near([2 / 11] + [1 / 11] * 9)


def test_a_car_that_claims_a_class_among_such_cars_has_only_its_own_part_of_the_fleet():
    assert fleet_shares(np.eye(10)[[*range(9)] * 2 + [9]])[9] == pytest.approx(1 / 19)


def test_an_excluded_cars_report_stops_counting_with_the_next_version():
    pool = hear(hear(ClassPool(), FAULTY, report((0, 0.98, 0.02))), HONEST, report(USUAL))
    assert published(pool) != near(USUAL)
    pool.publish(99, len(HONEST), FAULTY)
    assert (published(pool), pool.version) == (near(USUAL), 99)


def test_only_a_change_that_matters_is_published_again():
    first = (pool := hear(ClassPool(), CARS, report(USUAL))).version
    assert hear(pool, CARS, report((0.66, 0.32, 0.02))).version == first
    assert hear(pool, CARS, report(OTHER)).version > first


def test_a_checkpoint_keeps_the_shares_until_a_new_quorum_and_has_no_cars_report():
    before = hear(ClassPool(), CARS, report(USUAL))
    text = json.dumps(before.to_plain())
    pool = hear(ClassPool.from_plain(json.loads(text)), CARS[:8], report(OTHER))
    assert "car" not in text
    assert pool.message(make_config()) == before.message(make_config())
    assert published(hear(pool, CARS[8:9], report(OTHER))) == near(OTHER)


def test_reports_from_before_other_parameters_or_a_rollback_do_not_count():
    pool = hear(ClassPool(first_base=5), CARS, report(OTHER), base=4)
    assert pool.message(make_config()) is None
    assert published(hear(pool, CARS, report(USUAL), base=5)) == near(USUAL)


def test_a_trainer_gets_no_shares_that_belong_to_another_run():
    share = ClassShare(hear(ClassPool(), CARS, report(USUAL)).message(make_config(run_id="1")))
    share.on_model(make_model(run_id="1"))
    assert share.for_trainer == report(USUAL)
    share.own = report(OTHER)
    share.on_model(make_model(run_id="2"))
    assert (share.for_trainer, share.pop_own()) == ({}, {})
