"""Python applications tell the agent what they can run."""

import json
import os

import numpy as np
import pytest

import hetertrain
from hetertrain._sandbox.signature import read_signature
from hetertrain_bench.cost.inference import linear_graph
from hetertrain_core.base.errors import SettingsError
from hetertrain_core.releases.standing import ReasonCode
from tests.support.nodes.car import Car
from tests.support.nodes.releases import make_release, whole_number

CALM, BOTH = ["calm"], ["calm", "hasty"]


class Application(Car):
    def offer(self, width, classes=CALM, watch="mae <= 1 for 1h"):
        """Offer a model that takes windows of this many rows; return its state."""
        graph = linear_graph(np.ones((width, 1)))
        (file := self.store.with_name("graph")).write_bytes(graph)
        interface = {"classes": classes} | read_signature(file)
        name, release, _ = make_release(
            self.store, self.number + 1, watch, graph=graph, interface=interface
        )
        self.order(release)
        return self.look()[name]

    def runner(self, **options):
        return hetertrain.runner("slope", folder=self.folder.parent, **options)

    def predict(self, *widths, **options):
        with self.runner(**options) as runner:
            return [runner.predict(np.ones((width, 1))).status for width in widths]

    @property
    def declared(self):
        return json.loads((self.folder / "interfaces.json").read_text())


@pytest.fixture
def car(tmp_path):
    made = Application(tmp_path)
    made.offer(5)
    return made


def test_a_runner_holds_back_other_classes_and_what_cannot_take_its_inputs(car):
    assert car.predict(5) == ["ok"]
    assert car.offer(5, BOTH).state == "waiting"
    assert car.offer(6).why.endswith("takes [any, 6, 1], not [5, 1]")
    assert car.predict(*[6] * 9) == ["model_failed"] * 9, "the updated application starts"
    assert [each.is_good for each in car.look().values()].count(False) == 0
    assert car.predict(6) == ["ok"]


def test_a_release_without_the_named_output_waits(car):
    car.predict(5, output="other")
    assert "output other" in car.offer(5).why


def test_an_application_that_shapes_its_inputs_blocks_nothing(car):
    car.predict(5, 7)
    assert car.offer(6).state == "in_use"
    car.predict(6, interfaces=[{}])
    assert car.offer(8).state == "in_use"


def test_two_runners_keep_each_others_calls(car):
    with car.runner() as first:
        first.predict(np.ones((5, 1)))
        first.flush()
        car.predict(6)
    assert [each["feeds"][""] for each in car.declared] == [[5, 1], [6, 1]]


def test_one_malformed_call_leaves_the_active_release_fit(car):
    car.predict(5)
    assert car.predict(0) == ["model_failed"]
    assert not any(each.codes & ReasonCode.UNFIT for each in car.look().values())
    assert car.offer(5).state == "in_use"


def test_a_downgraded_application_gets_its_model_back_without_a_verdict(car):
    car.offer(6)
    car.predict(6, 6, 6)
    car.look()
    assert car.predict(6) == ["ok"]
    car.predict(*[5] * 9)
    assert [each.is_good for each in car.look().values()] == [None, None]
    assert car.predict(5) == ["ok"]


def test_an_input_whose_name_is_no_text_does_not_end_the_reports(car):
    with car.runner() as runner:
        assert runner.predict({b"x": np.ones((5, 1))}).status == "model_failed"
        runner.predict(np.ones((5, 1)), key=1)
        runner.observe(1, 5.0)
    assert [each.reports for each in car.look().values()] == [1]


def test_the_calls_are_forgotten_when_the_next_application_loads_its_models_itself(car):
    car.predict(5, 7)
    hetertrain.release("slope", folder=car.folder.parent)
    assert car.offer(6).state == "waiting"
    hetertrain.release("slope", folder=car.folder.parent, interfaces=[{}])
    car.look()
    assert whole_number(car.folder) == 2


@pytest.mark.parametrize(
    ("classes", "interfaces", "has_pairs"),
    [(BOTH, [{}], True), (BOTH[::-1], [{}], False), (BOTH[::-1], None, False)],
)
def test_no_pair_misreads_the_old_models_classes(car, classes, interfaces, has_pairs):
    (car.folder / "interfaces.json").write_text("[{}]")
    assert car.offer(5, classes, "mae <= 1.4 * current for 1h").state == "in_use"
    with car.runner(interfaces=interfaces) as runner:
        runner.predict(np.ones((5, 1)), key=1)
        runner.observe(1, 5.0)
    assert ("candidate" in (car.folder / "reports").read_text()) is has_pairs


def test_an_applications_own_list_decides_and_outlasts_a_guess(car):
    assert car.predict(5, interfaces=[{"classes": BOTH}]) == ["no_model"]
    assert car.predict(5) == ["ok"]
    assert car.declared == [{"classes": BOTH}]
    assert hetertrain.release("slope", folder=car.folder.parent, interfaces=car.declared) is None
    assert car.offer(5, BOTH).state == "in_use"
    with pytest.raises(SettingsError, match=r"at 0\.class"):
        car.runner(interfaces=[{"class": BOTH}])


def test_a_list_from_before_the_first_release_holds_that_back(tmp_path):
    car = Application(tmp_path)
    car.folder.parent.mkdir(parents=True)
    hetertrain.release("slope", folder=car.folder.parent, interfaces=[{"classes": BOTH}])
    assert car.offer(5).state == "waiting"


def test_an_application_that_cannot_rename_overwrites_the_agents_file(car, monkeypatch):
    monkeypatch.setattr(os, "access", lambda *_: False)  # Root may write anywhere.
    inode = (car.folder / "interfaces.json").stat().st_ino
    for classes in (BOTH, CALM):
        hetertrain.release("slope", folder=car.folder.parent, interfaces=[{"classes": classes}])
    assert (car.folder / "interfaces.json").stat().st_ino == inode
    assert (car.offer(5, BOTH).state, whole_number(car.folder)) == ("waiting", 1)
