"""A release goes to the vehicles with its job's labels, unless others are named."""

import json

import pytest

from hetertrain_cloud.control.releases import releases
from tests.support.cloud.control import JOB, enrol
from tests.support.cloud.releases import PATH, create, keep_versions, run, weights_only

__all__ = ["run", "weights_only"]
pytestmark = pytest.mark.usefixtures("weights_only")


@pytest.fixture(autouse=True)
def client(bench):
    """A job for vans, in a fleet with a van in the north and two cars in the south."""
    made, specification = bench.client(), {"eligible_labels": {"type": "van"}}
    job = JOB | {"specification": JOB["specification"] | specification}
    assert made.post("/api/v1/jobs", json=job).is_success
    keep_versions(bench, 3, 7)
    enrol(bench, made, ["van-0"], labels={"type": "van", "region": "north"})
    enrol(bench, made, ["car-0", "car-1"], labels={"type": "car", "region": "south"})
    return made


VANS, NORTH = {"type": "van"}, {"region": "north"}
AUDIENCES = [
    ("", {}, VANS, 1),
    ("--eligible-only", {"eligible_only": True}, VANS, 1),
    ("--to label:region=north", {"labels": NORTH}, VANS | NORTH, 1),
    ("--to label:type=car", {"labels": {"type": "car"}}, {"type": "car"}, 2),
    ("--to all", {"eligible_only": False}, {}, 3),
    ("--to all --to label:region=north", {"eligible_only": False, "labels": NORTH}, NORTH, 1),
]


@pytest.mark.variations
@pytest.mark.parametrize(("flags", "labels", "num"), [(a, c, d) for a, _, c, d in AUDIENCES])
def test_the_command_reaches_others_only_if_they_are_named(run, flags, labels, num):
    ran = run(f"release create fleet --json {flags}")
    made = json.loads(ran.out)
    assert (made["state"], made["labels"], made["num_vehicles"]) == ("rolling_out", labels, num)
    assert "eligible_labels" not in ran.err


@pytest.mark.variations
@pytest.mark.parametrize(("body", "labels", "num"), [each[1:] for each in AUDIENCES])
def test_the_api_and_its_preview_have_the_same_audience(client, body, labels, num):
    preview = client.post("/api/v1/release-previews", json={"job": "fleet"} | body).json()
    assert (create(client, **body)["labels"], preview["vehicles"]) == (labels, num)


@pytest.mark.parametrize("wider", ["all", "label:type=car"])
def test_eligible_only_refuses_a_wider_audience(client, run, wider):
    ran = run(f"release create fleet --eligible-only --to {wider}")
    assert ran.code
    assert "contradicts" in ran.err
    assert client.get(PATH).json()["items"] == []


@pytest.mark.variations
@pytest.mark.parametrize(
    ("flags", "labels", "missing"),
    [
        ("", {}, "type=van"),
        ("--to label:region=north", NORTH, "type=van"),
        ("--to label:type=car", VANS, "type=car"),
        ("--to all --to label:region=north", {}, "region=north"),
    ],
)
def test_a_release_for_other_vehicles_than_those_asked_for_is_not_signed(
    client, run, monkeypatch, flags, labels, missing
):
    monkeypatch.setattr(releases, "labels_for", lambda *_: labels)
    ran = run(f"release create fleet {flags}")
    assert f"not signed: the cloud has not limited fleet-1 to vehicles with {missing}" in ran.err
    assert client.get(f"{PATH}/fleet-1").json()["publisher"] is None
