"""Releases to vehicles that disclose no result."""

import pytest

from hetertrain_cloud.control.releases import releases
from hetertrain_cloud.control.releases.create import cautions
from tests.support.cloud.rollouts import ORIGIN, Cloud


@pytest.fixture
def cloud(bench):
    return Cloud(bench, 10)


def test_a_release_to_all_completes_without_verdicts_and_the_next_staged_one_warns(cloud):
    cloud.release()
    cloud.say(1, *range(4), state="undisclosed")
    assert cloud.show(1)["state"] == "rolling_out"
    cloud.say(1, 4, state="undisclosed")
    assert (cloud.show(1)["state"], cloud.show(1)["good"]) == ("complete", 0)
    cloud.release(share=0.1)
    (warning,) = cloud.show(2)["warnings"]
    assert "5 of its 10 vehicles did not disclose the result" in warning


@pytest.mark.slow
@pytest.mark.parametrize("share", [0.99, 1.0])
def test_a_stage_waits_for_half_of_the_vehicles_that_disclose(cloud, share):
    cloud.release(share=share)
    cloud.say(1, *range(6), state="undisclosed")
    cloud.say(1, *range(6, 10))
    cloud.say(1, 6, is_good=True)
    assert (cloud.show(1)["stages"], cloud.alerts()) == ([], {})
    cloud.say(1, 7, is_good=True)
    assert cloud.show(1)["stages"][0]["good"] == 2


def test_a_release_never_spreads_further_without_a_verdict(cloud):
    cloud.release(share=0.99)
    cloud.say(1, *range(10), state="undisclosed")
    assert cloud.show(1)["stage"] == 0
    assert "release with --share 100%" in cloud.alerts()["release_stalled"]


@pytest.mark.parametrize("share", [0.1, 1.0])
def test_the_first_staged_release_of_a_private_job_warns(cloud, share):
    with cloud.bench.plane.change("test") as change:
        wanted = releases.NewRelease(job="slope", watch="error <= 1 for 5s", share=share)
        row = releases.create(change, wanted, 1, ORIGIN.changed(privacy={"epsilon": 1.0}))
        found = cautions.warnings(change.transaction, row)
    assert ["disclose no result" in text for text in found] == [True] * (share < 1)
