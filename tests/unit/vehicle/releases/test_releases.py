"""How a vehicle takes, judges and leaves released models."""

from __future__ import annotations

import random
from dataclasses import replace
from pathlib import Path

import pytest

import hetertrain
from hetertrain._inference.released import find_release
from hetertrain_core.base.errors import PayloadError
from hetertrain_core.releases.files.difference import pack_file, unpack_file
from hetertrain_core.releases.messages import Recall
from hetertrain_core.releases.release import Mean, WatchRule
from tests.support.nodes.car import Car
from tests.support.nodes.releases import make_release, whole_number

WATCH = "error <= 1.1 * current for 10s"


@pytest.fixture
def car(tmp_path: Path) -> Car:
    return Car(tmp_path)


def test_a_release_goes_to_work_when_the_owners_rule_allows(car: Car) -> None:
    name, release, _ = make_release(car.store, 1)
    car.order(release)
    state = car.look(refusal="Vehicle.Speed < 1: it is 50")[name]
    assert (state.state, state.why) == ("waiting", "Vehicle.Speed < 1: it is 50")
    assert find_release(car.folder) is None
    assert car.look()[name].state == "in_use"
    assert whole_number(car.folder) == 1


def test_the_installed_release_is_reported_while_the_next_one_waits(car: Car) -> None:
    installed, first, _ = make_release(car.store, 1)
    newer, second, _ = make_release(car.store, 2)
    car.order(first)
    car.look()
    car.order(second)
    states = car.look(refusal="it drives")
    assert (states[installed].state, states[newer].state) == ("in_use", "waiting")


def test_a_program_finds_the_model_by_the_vehicles_settings_or_its_folder(car: Car) -> None:
    _, release, _ = make_release(car.store, 1)
    settings = car.store.parent / "hetertrain.toml"
    settings.write_text(
        f'[vehicle]\nnode = "car"\nstate_directory = "{car.store.parent}"\ntier = "t1"\n'
    )
    assert hetertrain.release("slope", config=settings) is None
    car.order(release)
    car.look()
    model = hetertrain.release("slope", config=settings)
    assert model is not None
    assert model == hetertrain.release("slope", folder=car.folder.parent)
    assert (model.version, (model.path / "model.onnx").exists()) == (10, True)
    model.report(error=float("nan"), other=1.0)
    (state,) = car.look().values()
    assert state.metrics == {"other": 1.0}


def test_a_worse_one_goes_back_without_a_link_and_does_not_return(car: Car) -> None:
    _, first, _ = make_release(car.store, 1)
    worse, second, _ = make_release(car.store, 2, WATCH)
    car.order(first)
    car.look()
    car.drive(10, error=1.0)
    car.order(second)
    car.look()
    assert whole_number(car.folder) == 2
    car.start()  # It has no link from now on, and nobody orders anything.
    states = car.drive(11, error=60.0)
    assert whole_number(car.folder) == 1
    car.number += 1
    car.order(second)
    states = car.look()
    assert states[worse].state == "taken_back"
    assert states[worse].is_good is False
    assert "error is" in states[worse].why
    assert whole_number(car.folder) == 1


def test_a_good_one_stays_and_its_own_mean_is_the_next_ones_measure(car: Car) -> None:
    names = []
    for number, error in ((1, 1.0), (2, 0.3), (3, 1.0)):
        name, release, _ = make_release(car.store, number, WATCH)
        names.append(name)
        car.order(release)
        car.look()
        states = car.drive(12, error)
        assert states[name].is_good is (number != 3), number
    assert whole_number(car.folder) == 2
    assert len([path for path in car.folder.iterdir() if len(path.name) == 64]) == 1


def test_a_release_that_is_withdrawn_leaves_the_one_before_or_none(car: Car) -> None:
    (oldest, first, _), (name, second, _) = (make_release(car.store, number) for number in (1, 2))
    for release in (first, second):
        car.order(release)
        car.look()
    car.order(first, Recall(releases=(("slope", name),)))
    assert car.look()[name].state == "taken_back"
    assert whole_number(car.folder) == 1
    car.order(Recall(releases=(("slope", oldest),)))
    car.look()
    assert find_release(car.folder) is None


def test_a_release_that_no_publisher_of_the_fleet_has_signed_is_refused(tmp_path: Path) -> None:
    car = Car(tmp_path, fleet_key="0" * 64)
    name, release, _ = make_release(car.store, 1)
    car.order(release)
    assert car.look()[name].state == "refused"
    assert find_release(car.folder) is None


def test_of_a_release_only_what_changed_is_fetched(car: Car) -> None:
    _, first, _ = make_release(car.store, 1)
    _, second, _ = make_release(car.store / "elsewhere", 2)
    for release in (first, second):
        car.order(release)
        car.look()
    assert car.releases.lacks == [second.packed[1][2]]


@pytest.mark.parametrize(
    "text", ["error", "error < 1", "error < 2 * for 1h", "error < current for 1y", "1 < 2 for 1h"]
)
def test_a_malformed_rule_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match="write it as"):
        WatchRule.parse(text)


def test_a_rule_for_a_metric_that_is_better_high_compares_the_other_way() -> None:
    rule, good, bad, before = WatchRule.parse("r2 >= 0.9 * current for 1h"), Mean(), Mean(), Mean()
    for index in range(20):
        noise = index % 3 / 100
        good.add(0.8 + noise)
        bad.add(0.5 + noise)
        before.add(0.82 + noise)
    assert rule.judge(good, before, 10, 5).is_good is None
    assert rule.judge(good, before, 3600, 5).is_good is True
    assert rule.judge(bad, before, 10, 5).is_good is False


def test_a_file_is_packed_as_a_difference_and_is_the_same_again(tmp_path: Path) -> None:
    chance = random.Random(5)
    old, new = tmp_path / "old", tmp_path / "new"
    frozen = chance.randbytes(9_000_000)
    old.write_bytes(frozen + chance.randbytes(1000))
    new.write_bytes(frozen + chance.randbytes(1003))
    packed, out = tmp_path / "packed", tmp_path / "out"
    assert pack_file(new, old, packed) < 5_000
    unpack_file(packed, old, out, new.stat().st_size)
    assert out.read_bytes() == new.read_bytes()
    with pytest.raises(PayloadError, match="has more"):
        unpack_file(packed, old, out, new.stat().st_size - 1)
    packed.write_bytes(packed.read_bytes()[:-20])
    with pytest.raises(PayloadError):
        unpack_file(packed, old, out, new.stat().st_size)


def test_a_release_whose_rollback_rule_was_removed_is_refused(car: Car) -> None:
    _, watched, _ = make_release(car.store, 1, WATCH)
    name, unwatched, _ = make_release(car.store, 1)
    car.order(replace(unwatched, signature=watched.signature))
    assert car.look()[name].state == "refused"


def test_weights_other_than_the_signed_ones_are_never_installed(car: Car) -> None:
    (name, release, _), (_, other, _) = (make_release(car.store, number) for number in (1, 2))
    graph, (weights, base, _) = release.packed
    car.order(replace(release, packed=(graph, (weights, base, other.packed[1][2]))))
    car.look()
    assert not (car.folder / name).exists()
    assert find_release(car.folder) is None


def test_a_release_of_a_publisher_whom_the_owner_does_not_accept_is_refused(car: Car) -> None:
    car.settings = car.settings.model_copy(update={"accept_publishers": ("berta",)})
    car.start()
    name, release, _ = make_release(car.store, 1)
    car.order(release)
    assert car.look()[name].state == "refused"


def test_the_folder_that_a_task_may_write_to_holds_no_release(car: Car) -> None:
    assert not car.folder.is_relative_to(car.settings.sandbox(None).scratch)
