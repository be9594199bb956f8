"""What ``current`` means, in the canary period and after it, when a release changes the task."""

import json

import pytest

from hetertrain._inference.released import find_release
from hetertrain_core.releases.canary.production_error import NO_WINDOW, Window
from hetertrain_core.releases.changed_task import is_new_task
from hetertrain_core.releases.standing import ReasonCode
from tests.support.nodes.car import Car
from tests.support.nodes.releases import make_release, whole_number

TWO, THREE = {"classes": ["calm", "hasty"]}, {"classes": ["calm", "hasty", "drowsy"]}
RULE = "accuracy >= 0.95 * current for 2h"


class MonthTwo(Car):
    """Release 1 has had an accuracy of 0.8 with two classes. A step is ten minutes."""

    def __init__(self, directory, interface=THREE, held_out=0.7, **settings):
        super().__init__(directory)
        self.settings = self.settings.model_copy(update=settings)
        self.start()
        self.old, first, _ = make_release(self.store, 1, interface=TWO)
        metrics = {"accuracy": held_out} if held_out else {}
        self.new, second, _ = make_release(
            self.store, 2, RULE, interface=interface, metrics=metrics
        )
        self.order(first)
        self.look()
        self.steps(20, 0.8)
        (self.folder / "interfaces.json").write_text("[{}]")
        self.order(second)
        self.look()

    def steps(self, num, accuracy, old=None):
        for _ in range(num):
            model = find_release(self.folder)
            model.report(accuracy=accuracy)
            if old is not None and (shadow := model.shadow()):
                shadow.report(candidate={"accuracy": old}, active={"accuracy": accuracy})
            state = self.look(600).get(self.new)
        return state


def window(state):
    return Window.from_bytes(state.recent)


@pytest.mark.parametrize("interface", [TWO, THREE])
def test_a_better_canary_is_held_to_its_own_results_and_can_still_degrade(tmp_path, interface):
    car = MonthTwo(tmp_path, interface)
    assert not window(car.steps(14, 0.64, 0.55)).breaks(">=")
    assert window(car.steps(40, 0.64, 0.55)).limit == pytest.approx(0.95 * 0.64, abs=0.01)
    assert window(car.steps(20, 0.56)).breaks(">=")


def test_the_whole_canary_period_sets_the_limit(tmp_path):
    car = MonthTwo(tmp_path)
    car.steps(13, 0.8, 0.8)  # The new class appears only after the pass.
    assert window(car.steps(30, 0.7, 0.5)).limit < 0.7


@pytest.mark.parametrize("interface", [TWO, THREE])
def test_a_worse_canary_is_held_to_the_old_model_on_the_same_inputs(tmp_path, interface):
    state = MonthTwo(tmp_path, interface).steps(40, 0.5, 0.55)
    assert window(state).limit == pytest.approx(0.95 * 0.55)
    assert window(state).breaks(">=")


@pytest.mark.variations
@pytest.mark.parametrize("obstacle", ["unfit", "fails", "declined", "pinned"])
def test_new_classes_are_not_compared_with_earlier_drives(tmp_path, obstacle):
    settings = {"declined": {"accept_shadows": False}, "pinned": {"key_holder_fingerprint": "0"}}
    car = MonthTwo(tmp_path, **settings.get(obstacle, {}))
    if obstacle == "unfit":
        (car.folder / "interfaces.json").write_text(json.dumps([THREE]))
    state = car.steps(40, 0.56, float("nan") if obstacle == "fails" else None)
    assert whole_number(car.folder) == 2
    if obstacle != "pinned":
        assert (state.is_good, state.recent[len(NO_WINDOW) :]) == (True, b"")
        assert window(state).limit == pytest.approx(0.95 * 0.56)


@pytest.mark.variations
@pytest.mark.parametrize(
    ("held_out", "accuracy", "is_good"),
    [(0.7, 0.5, False), (0.35, 0.35, False), (0.95, 0.62, True), (0, 0.62, True), (0, 0.58, False)],
)
def test_a_bad_release_with_new_classes_sets_no_limit_of_its_own(
    tmp_path, held_out, accuracy, is_good
):
    state = MonthTwo(tmp_path, held_out=held_out).steps(14, accuracy)
    assert state.is_good is is_good
    assert is_good or (state.codes & ReasonCode.CHECKED and "other classes" in state.why)


def test_an_application_that_falls_silent_with_new_classes_still_fails_them(tmp_path):
    car = MonthTwo(tmp_path)
    car.look(5 * 3600)
    assert whole_number(car.folder) == 1


def test_pairs_that_have_stopped_do_not_keep_the_comparison_open(tmp_path):
    car = MonthTwo(tmp_path)
    car.steps(4, 0.64, 0.55)
    state = car.steps(14, 0.64)
    assert (state.is_good, state.recent[-1]) == (True, 0)


def scores(*shape):
    return {"outputs": [{"name": "scores", "dtype": "float32", "shape": [*shape]}]}


@pytest.mark.parametrize(
    ("new", "old", "expected"),
    [
        (THREE, TWO, True),
        ({"classes": "0" * 64}, TWO, True),
        (scores(None, 3), scores(None, 2), True),
        (scores(None, 2), scores(1, 2), False),
        ({"classes": ["hasty", "calm"]}, TWO, False),
        (TWO | {"signals": ["speed", "lane"]}, TWO | {"signals": ["speed"]}, False),
        (TWO, {"classes": []}, False),
        (THREE, None, False),
    ],
)
def test_only_what_a_model_predicts_makes_a_new_task(tmp_path, new, old, expected):
    manifests = (make_release(tmp_path, 1, interface=each)[2] for each in (new, old))
    assert is_new_task(*manifests) is expected
