"""The typed client agrees with the server, and reads the responses of other versions."""

from copy import deepcopy
from datetime import UTC, datetime

import pytest

from hetertrain_cloud.client import routes
from hetertrain_cloud.client.parsing import as_sent, parse
from hetertrain_cloud.client.request import Route
from hetertrain_cloud.control.api.app import ROUTERS
from hetertrain_cloud.schemas.jobs import JobShown
from hetertrain_cloud.schemas.nodes import NodeShown
from hetertrain_cloud.schemas.system import Verification


def test_each_route_is_served_by_the_handler_of_its_name():
    served = {each.name: (*each.methods, each.path) for part in ROUTERS for each in part.routes}
    ours = {
        name: (each.method, f"/api/v1{each.template}")
        for name, each in vars(routes).items()
        if isinstance(each, Route)
    }
    assert "show_job" in ours
    assert ours.items() <= served.items()


def test_a_name_stays_in_its_segment_of_the_path():
    assert routes.show_version("{version}?#", 3).path == "/jobs/%7Bversion%7D%3F%23/versions/3"
    with pytest.raises(ValueError, match="shorter"):
        routes.show_version("fuel")


def test_values_have_the_types_that_their_models_declare():
    sent = {
        "state_at": "2026-01-31T08:00:00Z",
        "live": {"updates_by_lag": {"2": 5}},
        "specification": {"needs": ["gpu"]},
        "newest": None,
    }
    (job,) = routes.list_jobs().parse({"items": [sent]}).items
    assert job.state_at == datetime(2026, 1, 31, 8, tzinfo=UTC)
    assert job.live.updates_by_lag == {2: 5}
    assert job.specification.needs == ("gpu",)
    assert job.newest is None
    machine = {"architecture": "aarch64", "python": "3.11", "libc": "", "distributions": {}}
    node = parse(NodeShown, {"inventory": machine | {"unknown": 1}})
    assert node.inventory.architecture == "aarch64"


def test_a_newer_clouds_keys_states_and_limits_are_accepted_and_kept():
    sent = {"wanted": "archived", "_sent": 1, "specification": {"priority": 500, "unknown": [1]}}
    job = parse(JobShown, deepcopy(sent))
    assert (job.wanted, job.specification.priority) == ("archived", 500)
    assert as_sent(job) == sent
    assert as_sent(job.specification) == sent["specification"]


def test_a_missing_field_has_its_default_but_is_not_printed():
    job = parse(JobShown, {"name": "fuel"})
    assert job.split == []
    assert as_sent(job) == {"name": "fuel"}


def test_a_missing_verdict_does_not_read_as_a_good_one():
    assert parse(Verification, {"broken_at": None}).broken_at is None
    assert not hasattr(parse(Verification, {}), "broken_at")


@pytest.mark.parametrize("odd", [None, True, 3, "soon", [None], {"updates_by_lag": {"x": 1}}])
def test_a_malformed_field_does_not_spoil_the_others(odd):
    sent = dict.fromkeys(JobShown.model_fields, odd) | {"name": "fuel"}
    job = parse(JobShown, deepcopy(sent))
    assert job.name == "fuel"
    assert as_sent(job) == sent
