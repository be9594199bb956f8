"""How the cloud decides and describes a release that is judged without true values."""

import re

import pytest

from hetertrain_cloud.client.parsing import parse
from hetertrain_cloud.console.screens.releases import ONE
from hetertrain_cloud.control.db.problems import ProblemError
from hetertrain_cloud.schemas.shadows import ShadowStatus
from hetertrain_cloud.text import release_text
from hetertrain_core.releases.canary.disagreement import NO_PREVIOUS, NO_SHADOWS
from hetertrain_core.releases.canary.production_error import NO_WINDOW, Window
from hetertrain_core.releases.canary.shadow import Paired, Reference
from hetertrain_core.releases.standing import ReasonCode
from tests.support.cloud.console import visit
from tests.support.cloud.control import control_plane
from tests.support.cloud.rollouts import Cloud

RULE = "disagreement <= 0.2 for 10m"


@pytest.fixture
def fleet(tmp_path):
    """Makes a cloud whose vehicles have release 1, and are offered release 2."""
    with control_plane(tmp_path) as bench:

        def make(num_vehicles, watch=RULE, said=None, **wanted):
            cloud = Cloud(bench, num_vehicles)
            cloud.release("")
            cloud.say(1, *range(num_vehicles), is_good=True, **said or {})
            cloud.rollouts.advance()
            cloud.release(watch, **wanted)
            return cloud

        yield make


def measure(cloud, cars, value, *, is_shadow=False, window=NO_WINDOW, **more):
    own = Paired(value, 0.0, 0.01, 600.0, 600, Reference.OUTPUTS).to_bytes()
    if is_shadow:
        cloud.say(2, *cars, state="shadow", recent=own)
        return
    state, codes = "in_use" if value <= 0.2 else "taken_back", int(ReasonCode.CHECKED)
    cloud.say(2, *cars, state=state, is_good=value <= 0.2, codes=codes, recent=window + own, **more)


def stage(cloud, num_vehicles):
    offers = [cloud.frames(car) for car in range(num_vehicles)]
    number = b'"number":2'
    return [car for car, frames in enumerate(offers) if any(number in each for each in frames)]


def text(cloud, period):
    return "\n".join(release_text.comparison(parse(ShadowStatus, cloud.show(2)[period])))


@pytest.mark.parametrize(("value", "state"), [(0.1, "complete"), (0.6, "taken_back")])
def test_a_canary_is_decided_and_shown_as_a_change(fleet, value, state):
    measure(cloud := fleet(4), range(4), value)
    assert (cloud.show(2)["state"], cloud.show(2)["canary"]["ratio"]) == (state, None)
    for shown in (text(cloud, "canary"), visit(cloud.bench, ONE, name="slope-2")):
        assert release_text.ONLY_A_CHANGE[1:] in shown
        rest = shown.replace(release_text.ONLY_A_CHANGE[1:], "")
        assert not re.search(r"better|worse|\b[Rr]atio", rest)
    assert cloud.show(2, "/vehicles")["items"][0]["comparison"]["disagreement"] == value


def test_the_production_error_is_the_applications_error_and_has_no_limit(fleet):
    window = Window(1, 5.0, 0.05, None).to_bytes()
    measure(cloud := fleet(4), range(4), 0.1, window=window, metrics={"mae": 5.0}, reports=99)
    field = cloud.show(2)["field"]
    assert (field["metric"], field["state"], cloud.alerts()) == ("mae", "unwatched", {})


@pytest.mark.slow
@pytest.mark.parametrize(("value", "num_stages"), [(0.1, 1), (0.6, 0)])
def test_two_broken_cameras_leave_a_small_stage_to_others(fleet, value, num_stages):
    measure(cloud := fleet(30, share=0.05), broken := stage(cloud, 30), 0.9)
    others = set(stage(cloud, 30)) - set(broken)
    assert (len(broken), len(others), cloud.show(2)["state"]) == (2, 2, "rolling_out")
    measure(cloud, others, value)
    shown = cloud.show(2)
    assert (shown["stage"], shown["state"] == "taken_back") == (num_stages, not num_stages)


def test_vehicles_that_cannot_compare_end_no_stage_and_at_most_double_it(fleet):
    cloud = fleet(12, share=0.15)
    for _ in range(4):
        cloud.say(2, *stage(cloud, 12), why=NO_SHADOWS.text, codes=int(NO_SHADOWS.codes))
    shown = cloud.show(2)
    assert (len(stage(cloud, 12)), shown["stage"], shown["is_stalled"]) == (4, 0, True)
    assert "accept_shadows" in shown["waiting_for"]


def test_vehicles_without_a_previous_release_do_not_pass_it_for_the_others(fleet):
    cloud = fleet(6)
    cloud.say(2, 0, 1, 2, is_good=True, why=NO_PREVIOUS.text, codes=int(NO_PREVIOUS.codes))
    assert (cloud.show(2)["state"], cloud.show(2)["unchecked"]) == ("rolling_out", 3)


@pytest.mark.variations
@pytest.mark.parametrize(
    ("watch", "values", "verdict"),
    [
        (RULE, [], "waiting"),
        (RULE, [0.9, 0.9], "undecided"),
        (RULE, [0.0, 0.0], "undecided"),
        (RULE, [0.9, 0.9] + [0.1] * 8, "similar"),
        (RULE, [0.6] * 3, "different"),
        (RULE, [float("nan")] * 3, "failing"),
        ("", [0.6] * 3, "compared"),
    ],
)
def test_a_shadow_is_judged_by_more_than_two_vehicles(fleet, watch, values, verdict):
    cloud = fleet(10, watch, shadow=True)
    for car, value in enumerate(values):
        measure(cloud, [car], value, is_shadow=True)
    assert cloud.show(2)["shadow"]["verdict"] == verdict
    assert "disagreement" in visit(cloud.bench, ONE, name="slope-2")
    cloud.promote(2)
    cloud.say(2, 0)
    assert (cloud.show(2)["shadow"]["verdict"], cloud.show(2)["canary"]) == (verdict, None)


@pytest.mark.combinations
@pytest.mark.variations
@pytest.mark.parametrize("rule", ["disagreement >= 0.2 for 1h", "disagreement <= current for 1h"])
@pytest.mark.parametrize("is_own", [False, True])
def test_a_rule_without_an_upper_limit_needs_the_applications_own_metric(fleet, rule, is_own):
    if is_own:
        cloud = fleet(1, rule, {"reports": 50, "metrics": {"disagreement": 0.1}})
        assert cloud.show(2)["state"] == "rolling_out"
    else:
        with pytest.raises(ProblemError, match="needs an upper limit"):
            fleet(1, rule)


@pytest.mark.parametrize("state", ["in_use", "shadow"])
def test_a_rule_that_waits_for_true_values_names_the_remedy(fleet, state):
    cloud = fleet(3, "mae <= 1 for 0s", shadow=state == "shadow")
    cloud.say(2, 0, 1, 2, state=state)
    (warning,) = cloud.show(2)["warnings"]
    assert warning.startswith("its rule waits for true values")
    assert release_text.EXAMPLE_RULE in warning
    assert release_text.EXAMPLE_RULE in visit(cloud.bench, ONE, name="slope-2")
