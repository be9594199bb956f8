"""Who may roll a release back."""

import pytest

from hetertrain_cloud.console.screens import releases
from hetertrain_cloud.control.access.users import ROLES
from tests.support.cloud.console import visit
from tests.support.cloud.control import code
from tests.support.cloud.releases import PATH
from tests.support.cloud.rollouts import Cloud

ROLLBACK, WHY = f"{PATH}/slope-1/take-back", {"reason": "too slow"}


@pytest.fixture(autouse=True)
def _release(bench):
    cloud = Cloud(bench, 1)
    cloud.release()
    cloud.say(1, 0)
    cloud.rollouts.hear()


def with_scopes(bench, role, scopes):
    client = bench.client(role)
    made = client.post("/api/v1/tokens", json={"label": "script", "scopes": sorted(scopes)})
    client.headers["Authorization"] = f"Bearer {made.json()['secret']}"
    return client


def test_an_operator_rolls_a_release_back_and_a_viewer_does_not(bench):
    assert code(bench.client("viewer").post(ROLLBACK, json=WHY)) == "right_missing"
    shown = bench.log_in("operator").post(ROLLBACK, json=WHY).json()
    assert (shown["state"], shown["reason"]) == ("taken_back", "a-operator: too slow")


def test_the_console_offers_an_operator_the_rollback_and_says_that_it_is_unconfirmed(bench):
    assert "Roll back" not in visit(bench, releases.ONE, role="viewer", name="slope-1")
    assert "Roll back" in visit(bench, releases.ONE, role="operator", name="slope-1")
    bench.client("operator").post(ROLLBACK, json=WHY)
    assert "not yet confirmed: a-operator" in visit(bench, releases.ONE, name="slope-1")


def test_the_right_opens_no_other_route(bench):
    operations = [
        (path, each)
        for path, methods in bench.app.openapi()["paths"].items()
        for each in methods.values()
    ]
    opened = [path for path, each in operations if "releases:rollback" in str(each.get("security"))]

    assert opened == [f"{PATH}/{{name}}/take-back"]
    assert "releases:write" not in ROLES["operator"]


@pytest.mark.parametrize(
    ("role", "scope"), [("operator", "releases:rollback"), ("releaser", "releases:write")]
)
def test_a_token_with_either_scope_rolls_back(bench, role, scope):
    assert with_scopes(bench, role, [scope]).post(ROLLBACK, json=WHY).is_success


def test_an_operators_token_without_the_scope_is_told_to_log_in_again(bench):
    client = with_scopes(bench, "operator", ROLES["operator"] - {"releases:rollback"})
    assert "hetertrain login" in client.post(ROLLBACK, json=WHY).json()["detail"]
