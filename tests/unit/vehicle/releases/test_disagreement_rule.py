"""A vehicle without true values judges a release by its distance from the previous one."""

import json
from dataclasses import replace

import pytest
from onnx import parser

import hetertrain
from hetertrain._inference.released import find_release
from hetertrain_core.releases.packages.packages import digest_of, sign_release
from hetertrain_core.releases.record import after_heartbeat
from hetertrain_core.releases.standing import ReasonCode
from tests.support.nodes.car import Car
from tests.support.nodes.model_folder import DOUBLE, SAME
from tests.support.nodes.publishers import ANNA, LIST
from tests.support.nodes.releases import as_shadow, make_release, whole_number

RULE = "disagreement <= 0.2 for 10m"


class Unlabelled(Car):
    """It has had release 1, and is offered release 2. A step is a minute."""

    def __init__(self, directory, *, watch=RULE, graphs=(b"", b""), **settings):
        super().__init__(directory)
        self.settings = self.settings.model_copy(update=settings)
        self.start()
        self.old, self.first, self.manifest = make_release(self.store, 1, graph=graphs[0])
        self.new, self.second, _ = make_release(self.store, 2, watch, graph=graphs[1])

    def offer(self, *, is_shadow=False, is_first=False):
        for frames in (
            [self.first],
            [self.first, as_shadow(self.second)] if is_shadow else [self.second],
        )[is_first:]:
            self.order(*frames)
            self.look()
        return self

    def repeat_the_model(self):
        text = self.manifest.model_copy(update={"number": 2, "watch": RULE}).text().encode()
        signature = sign_release(text, "anna", ANNA, LIST).signature
        self.new, self.second = (
            digest_of(text),
            replace(self.first, manifest=text, signature=signature),
        )
        return self

    def steps(self, num, value, own=None, **more):
        """Report as an application in another language does."""
        for _ in range(num):
            model = find_release(self.folder)
            shadow = model.shadow()
            line = {"release": model.digest, "shadow": shadow and shadow.digest}
            with (self.folder / "reports").open("a") as file:
                print(json.dumps({**line, "disagreement": value, **more}), file=file)
            if own:
                model.report(**own)
            state = self.look(60)[self.new]
        return state


def sent(state):
    return after_heartbeat(None, state, None, 0, is_first=False).disagreement


@pytest.mark.parametrize(("other", "kept"), [(SAME.replace("Identity", "Abs"), 2), (DOUBLE, 1)])
def test_a_runner_without_keys_gets_a_canary_judged(tmp_path, other, kept):
    texts = (f'<ir_version: 8, opset_import: ["" : 17]> net {each}' for each in (SAME, other))
    car = Unlabelled(tmp_path, graphs=[parser.parse_model(t).SerializeToString() for t in texts])
    car.offer()
    with hetertrain.runner("slope", folder=car.folder.parent) as model:
        for _ in range(12):
            model.predict([[1], [2], [3]])
            model.flush()
            state = car.look(60)[car.new]
    assert (whole_number(car.folder), state.is_good, state.metrics) == (kept, kept == 2, {})
    assert sent(state).value == 2 - kept
    assert find_release(car.folder).shadow() is None


def test_a_pass_survives_a_power_cut_and_needs_the_whole_time(tmp_path):
    car = Unlabelled(tmp_path).offer()
    assert car.steps(7, 0.1).is_good is None
    car.start()
    assert car.steps(6, 0.1).is_good


def test_a_few_early_reports_do_not_stand_for_the_whole_time(tmp_path):
    car = Unlabelled(tmp_path).offer()
    car.steps(4, 0.1)
    state = car.look(3600)[car.new]
    assert (state.is_good, state.codes) == (None, ReasonCode.SILENT)


def test_an_untypical_start_fails_nothing(tmp_path):
    car = Unlabelled(tmp_path).offer()
    car.steps(3, 1.0)
    assert car.steps(25, 0.05).is_good


def test_a_promoted_shadow_is_compared_afresh_with_the_previous_model(tmp_path):
    car = Unlabelled(tmp_path).offer(is_shadow=True)
    assert sent(car.steps(12, 0.1)).value == pytest.approx(0.1)
    assert car.offer(is_first=True).steps(12, 0.5).is_good is False


def test_a_shadow_without_a_rule_sends_its_disagreement_until_it_has_errors(tmp_path):
    car = Unlabelled(tmp_path, watch="").offer(is_shadow=True)
    assert sent(car.steps(4, 0.5)).value == 0.5
    for _ in range(3):
        find_release(car.folder).shadow().report(candidate={"mae": 1}, active={"mae": 2})
    assert (sent(state := car.steps(1, 0.5)), state.metrics) == (None, {"mae": 1})


def test_a_model_is_never_compared_with_itself(tmp_path):
    car = Unlabelled(tmp_path).repeat_the_model().offer(is_shadow=True)
    assert (sent(state := car.steps(12, 0.0)), "same model" in state.why) == (None, True)
    state = car.offer(is_first=True).steps(12, 0.0, shadow=car.old)
    assert (sent(state), state.is_good, state.codes) == (None, True, ReasonCode.UNCHECKED)


def test_a_first_release_is_kept_unchecked_once_it_has_run(tmp_path):
    car = Unlabelled(tmp_path).offer(is_first=True)
    assert car.look(3600)[car.new].is_good is None
    assert ((state := car.steps(1, None)).is_good, state.codes) == (True, ReasonCode.UNCHECKED)


def test_an_owner_who_declines_shadows_gives_no_result(tmp_path):
    state = Unlabelled(tmp_path, accept_shadows=False).offer().steps(40, None)
    assert (state.is_good, state.codes) == (None, ReasonCode.DECLINED)


@pytest.mark.parametrize(
    ("failed", "is_good", "why"),
    [("new", False, "it failed on"), ("old", None, "old model fails"), ("", None, "function")],
)
def test_only_the_new_models_failure_counts_and_none_passes(tmp_path, failed, is_good, why):
    car = Unlabelled(tmp_path).offer()
    state = car.steps(15, None, failed=getattr(car, failed, None))
    assert (state.is_good, why in state.why) == (is_good, True)


@pytest.mark.parametrize(("own", "measured", "is_good"), [(0.1, 0.9, True), (0.3, 0.0, False)])
def test_an_applications_own_metric_of_that_name_still_decides(tmp_path, own, measured, is_good):
    state = Unlabelled(tmp_path).offer().steps(12, measured, {"disagreement": own})
    assert (state.is_good, sent(state)) == (is_good, None)
    assert state.metrics == {"disagreement": pytest.approx(own)}


@pytest.mark.parametrize(("value", "kept"), [(0.1, 2), (0.5, 1)])
def test_a_pinned_vehicle_decides_alone_and_discloses_nothing(tmp_path, value, kept):
    car = Unlabelled(tmp_path, key_holder_fingerprint="0" * 64).offer()
    assert car.steps(1, value) == car.steps(12, value)
    assert whole_number(car.folder) == kept
