"""A canary period with ``current`` compares both releases on the same inputs."""

import pytest

from hetertrain._inference.released import find_release
from hetertrain_core.releases.canary.production_error import NO_WINDOW
from hetertrain_core.releases.canary.shadow import Paired, Reference
from hetertrain_core.releases.messages import Alternatives
from tests.support.nodes.car import Car
from tests.support.nodes.releases import as_shadow, make_release, whole_number

PINNED = {"key_holder_fingerprint": "0" * 64}


class Canary(Car):
    """Release 1 has had an error of 1. A step is ten minutes."""

    def __init__(self, directory, watch="error <= 1.05 * current for 2h", **settings):
        super().__init__(directory)
        self.settings = self.settings.model_copy(update=settings)
        self.start()
        self.old, self.first, _ = make_release(self.store, 1)
        self.new, self.second, _ = make_release(self.store, 2, watch)
        self.order(self.first)
        self.look()
        self.steps(3, 1.0)

    def activate(self):
        self.order(self.second)
        self.look()
        return self

    def steps(self, num, error, other=None, seconds=600):
        for _ in range(num):
            model = find_release(self.folder)
            model.report(error=error)
            if other is not None and (shadow := model.shadow()):
                shadow.report(candidate={"error": other}, active={"error": error})
            state = self.look(seconds).get(self.new)
        return state


def sent(state):
    return Paired.from_bytes(state.recent[len(NO_WINDOW) :])


def test_a_better_model_survives_the_cold_and_a_power_cut_and_then_runs_alone(tmp_path):
    car = Canary(tmp_path).activate()
    car.steps(6, 9.0, 10.0)
    car.start()  # No order reaches it from now on.
    assert car.old not in car.look(), "the previous release is not reported as a candidate"
    state = car.steps(7, 9.0, 10.0)
    assert (state.is_good, sent(state).value, sent(state).is_open) == (True, 9, True)
    state = car.steps(25, 9.0, 10.0)
    assert (state.is_good, sent(state).is_open) == (True, False)
    assert find_release(car.folder).shadow() is None


def test_pairs_go_on_while_the_cloud_lacks_evidence_even_after_a_power_cut(tmp_path):
    car = Canary(tmp_path).activate()
    ended = sent(car.steps(38, 1.0, 1.0))
    assert find_release(car.folder).shadow() is None
    car.order(car.second, Alternatives(unproven=(car.new,)))
    car.look()
    car.start()
    assert sent(car.steps(10, 1.0, 1.0)).pairs > ended.pairs
    car.order(car.second)
    car.look()
    assert find_release(car.folder).shadow() is None


def test_pairs_that_stopped_early_do_not_return_when_the_cloud_asks_for_more(tmp_path):
    car = Canary(tmp_path).activate()
    car.steps(25, 1.0, 1.0, seconds=2)
    assert sent(car.steps(24, 1.0)).reference is Reference.EARLIER_DRIVES
    car.order(car.second, Alternatives(unproven=(car.new,)))
    assert sent(car.steps(3, 1.0)).reference is Reference.EARLIER_DRIVES


@pytest.mark.parametrize(("ratio", "kept"), [(1.2, 2), (2.0, 1)])
def test_without_a_link_only_a_gross_miss_is_rolled_back_in_mild_weather(tmp_path, ratio, kept):
    car = Canary(tmp_path).activate()
    car.start()
    state = car.steps(13, 0.3 * ratio, 0.3)
    assert whole_number(car.folder) == kept
    assert sent(state).value / sent(state).active == pytest.approx(ratio)


@pytest.mark.parametrize(("ratio", "kept"), [(0.9, 2), (1.15, 1)])
def test_a_vehicle_that_hides_its_results_applies_the_rule_to_its_pairs(tmp_path, ratio, kept):
    car = Canary(tmp_path, **PINNED).activate()
    state = car.steps(38, 3 * ratio, 3.0)
    assert (whole_number(car.folder), state.recent, state.codes) == (kept, b"", 0)


def test_an_owner_who_declines_shadows_sends_a_comparison_with_earlier_drives(tmp_path):
    car = Canary(tmp_path, accept_shadows=False).activate()
    state = car.steps(13, 1.25, 5.0)
    assert (sent(state).reference, sent(state).active) == (Reference.EARLIER_DRIVES, 1)
    assert state.is_good


def test_a_fixed_limit_needs_no_shadow_and_fails_any_miss(tmp_path):
    car = Canary(tmp_path, "error <= 1 for 2h").activate()
    assert find_release(car.folder).shadow() is None
    assert car.steps(13, 1.01).is_good is False


@pytest.mark.parametrize("as_candidate", [True, False])
def test_thirty_seconds_of_pairs_do_not_stand_for_two_hours(tmp_path, as_candidate):
    car = Canary(tmp_path)
    car.order(*(car.first, as_shadow(car.second)) if as_candidate else (car.second,))
    car.look()
    car.steps(3, 1.0, 1.0, seconds=10)
    assert sent(car.activate().steps(13, 1.9)).contrast > 0.4


def test_the_canary_period_begins_with_a_first_true_value_that_is_days_late(tmp_path):
    car = Canary(tmp_path).activate()
    for _ in range(10):
        find_release(car.folder).report()
        car.look(3600)
    assert car.steps(3, 0.1, 0.1, seconds=10).is_good is None
    assert car.steps(12, 0.5, 0.1).is_good is False
