"""What screens say of what the API answers."""

from __future__ import annotations

import shlex
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from hetertrain_cloud.client.parsing import parse
from hetertrain_cloud.console import words
from hetertrain_cloud.console.join_commands import Joining
from hetertrain_cloud.console.screens import enrolment_tokens, gateways, overview, remedies
from hetertrain_cloud.console.screens.admin import audit, settings
from hetertrain_cloud.console.screens.admin.users import Users
from hetertrain_cloud.console.view import View, to
from hetertrain_cloud.schemas.enrolment_tokens import ClaimShown
from hetertrain_cloud.schemas.fleet import Fleet, GatewayShown
from hetertrain_cloud.schemas.nodes import NodeShown
from hetertrain_cloud.schemas.queries import QuestionPreview
from hetertrain_cloud.schemas.system import AlertShown, SettingShown
from hetertrain_cloud.schemas.users import UserShown
from hetertrain_cloud.text import node_text, query_text
from hetertrain_cloud.text.description import State

NOW = datetime.now(UTC)
GATEWAY: dict[str, Any] = {
    "name": "rsu-1",
    "state": "active",
    "is_online": True,
    "job": "fleet",
    "doing": "collecting; trains too",
    "waiting_for": "the cloud, out of reach for 40 s",
    "members": {"training": 5, "not_eligible": 1},
    "tier": "t3",
    "goodput_bits_per_second": 48_000_000,
    "version": 17,
    "local": 3,
    "backlog_updates": 1,
    "backlog_bytes": 52_000,
}


@pytest.mark.parametrize(
    ("seconds", "said"),
    [(0.25, "250 ms"), (1.2, "1 second"), (5, "5 seconds"), (120, "2 minutes"), (7300, "2 hours")],
)
def test_a_duration_is_written_as_one_says_it(seconds: float, said: str) -> None:
    assert words.duration(seconds) == said


def test_a_malformed_request_is_explained_by_what_is_wrong_where() -> None:
    errors = [("query.contains", "1 to 64 characters"), ("body.cut_seconds", "more than 0")]
    assert words.malformed(errors) == "Contains: 1 to 64 characters; Cut seconds: more than 0"
    assert words.malformed([]) == ""
    assert words.malformed([("body.labels.truck_kind", "too long")]) == "truck_kind: too long"


@pytest.mark.parametrize(
    ("text", "first"),
    [
        ("minADE is 0.5 on 1 vehicle", "minADE"),
        ("traj is running: stop it first", "traj"),
        ("the-job has no best version", "the-job"),
        ("a is running", "a"),
        ("a rollback is pending", "A"),
        ("there is no such job", "There"),
    ],
)
def test_a_name_keeps_its_spelling_at_the_start_of_a_sentence(text: str, first: str) -> None:
    assert words.sentence(text) == f"{first} {text.partition(' ')[2]}."


def test_a_tier_is_written_with_the_rate_of_its_links() -> None:
    assert words.tier("t2") == "t2: 5.00 Mbit/s"
    assert words.tier("own") == "own"


def test_why_nodes_do_not_train_is_said_of_one_and_of_many() -> None:
    counts = {
        "not_eligible_by_rule": {},
        "by_doing": {"offline": 1, "resting": 2, "training": 5},
        "by_state": {"active": 8, "pending": 1},
    }
    found = overview.reasons(parse(Fleet, counts))
    assert [(num, text.split()[0]) for num, text, _ in found] == [(2, "are"), (1, "is"), (1, "is")]
    assert all(
        part in address
        for part, (*_, address) in zip(("resting", "offline", "claims"), found, strict=True)
    )


def test_a_difference_names_each_field_that_changed_however_deep() -> None:
    before = {"wanted": "stopped", "specification": {"labels": {"region": "north"}, "every": 5}}
    after = {"wanted": "stopped", "specification": {"labels": {"region": "south"}, "every": 5}}

    changes, num_same = audit.difference(before, after)

    assert changes == [{"name": "specification.labels.region", "before": "north", "after": "south"}]
    assert num_same == 2


def test_what_is_new_or_gone_differs_in_all_that_it_has() -> None:
    assert audit.difference(None, {"role": "edge", "node": None})[0] == [
        {"name": "role", "before": "", "after": "edge"},
        {"name": "node", "before": "", "after": "null"},
    ]
    gone = {"name": "promoted", "before": "[1, 2]", "after": ""}
    assert audit.difference({"promoted": [1, 2]}, None)[0] == [gone]
    assert audit.difference(None, None) == ([], 0)


@pytest.mark.parametrize(
    ("changes", "state"),
    [
        ({}, "usable"),
        ({"uses": 4}, "used up"),
        ({"expires_at": NOW.isoformat()}, "expired"),
        ({"revoked_at": NOW.isoformat(), "uses": 4}, "revoked"),
    ],
)
def test_a_claim_says_whether_it_can_be_used(changes: dict[str, Any], state: str) -> None:
    claim = {
        "uses": 1,
        "uses_max": 4,
        "expires_at": (NOW + timedelta(days=30)).isoformat(),
        "revoked_at": None,
    } | changes

    assert enrolment_tokens.token_state(parse(ClaimShown, claim))["text"] == state
    assert enrolment_tokens.is_usable(parse(ClaimShown, claim)) is (state == "usable")


@pytest.mark.parametrize(
    ("days", "is_online", "advice"),
    [(-1, False, "Too late"), (3, True, "not renewed"), (3, False, "online again")],
)
def test_a_certificate_that_expires_soon_comes_with_what_to_do(
    days: int, is_online: bool, advice: str
) -> None:
    expires_at = (NOW + timedelta(days=days)).isoformat()
    node = parse(NodeShown, {"expires_at": expires_at, "live": {"is_online": is_online}})

    assert advice in enrolment_tokens.renewal_advice(node)
    assert enrolment_tokens.is_expired(node) is (days < 0)


def test_a_claim_is_no_argument_of_a_program_and_a_name_cannot_end_a_command() -> None:
    given = {"url": "https://cloud:8443", "token": "htc.a.b.c", "flags": ("--job", "fleet")}
    (text,) = Joining(role="edge", node="x; rm -rf /", **given).in_terminal().values()
    says, _, enrols = text.partition(" | ")

    assert says == "echo htc.a.b.c", "which a shell does without another program"
    assert "htc.a.b.c" not in enrols
    arguments = shlex.split(enrols)
    assert arguments[arguments.index("--node") + 1] == "x; rm -rf /"


@pytest.mark.parametrize(
    ("changes", "href"),
    [
        ({"code": "job_failed", "name": "driving"}, to("/jobs/driving")),
        ({"code": "updates_refused", "name": "driving"}, to("/jobs/driving/refusals")),
        ({"code": "nodes_pending", "kind": "node"}, to("/claims")),
        (
            {"code": "nodes_unseen", "kind": "node"},
            to("/nodes", state="active", doing="offline", sort="seen"),
        ),
        ({"code": "nodes_unseen", "kind": "node", "name": "car-1"}, to("/nodes/car-1")),
        ({"code": "broker_unreachable", "kind": "broker"}, to("/settings")),
    ],
)
def test_an_alert_leads_to_where_something_can_be_done(changes: dict[str, Any], href: str) -> None:
    assert remedies.place(parse(AlertShown, {"kind": "job", "name": ""} | changes))[0] == href


def test_nobody_is_offered_to_deactivate_themselves() -> None:
    class Anna(View):
        def __init__(self) -> None:
            self.name = "anna"

    (deactivate,) = (a for a in Users(Anna()).actions() if a.label == "Deactivate")
    assert not deactivate.fits(parse(UserShown, {"name": "anna", "is_active": True}))
    assert deactivate.fits(parse(UserShown, {"name": "otto", "is_active": True}))


def test_a_setting_is_found_by_words_of_its_name_value_or_description() -> None:
    setting = SettingShown(
        name="listen_port",
        description="its port",
        value="8443",
        is_given=True,
        variable="HETERTRAIN_CLOUD_LISTEN_PORT",
    )

    assert settings.matching([setting], "PORT 84") == [setting]
    assert settings.matching([setting], "port host") == []


def gateway(**changes: object) -> GatewayShown:
    return parse(GatewayShown, GATEWAY | changes)


def test_a_gateway_at_work_is_shown_with_its_cell_and_what_it_waits_for() -> None:
    assert gateways.members(gateway()) == {
        "text": "6 nodes",
        "href": "/console/nodes?cell=rsu-1&state=active",
        "note": "5 training, 1 blocked",
    }
    assert node_text.gateway_state(gateway()) == State(
        "collecting", "good", "trains too; waiting for the cloud, out of reach for 40 s"
    )
    assert (
        node_text.gateway_state(gateway(waiting_for="updates, 1/2 received")).note == "trains too"
    )
    assert node_text.gateway_backlog(gateway()) == "1 update, 52 kB"
    assert gateways.uplink(gateway()) == "t3, 48.0 Mbit/s"
    assert node_text.gateway_version(gateway()) == "17, and 3 models of its own"


def test_a_gateway_that_was_never_heard_is_offline_and_has_no_figures() -> None:
    unheard = gateway(
        **dict.fromkeys(GATEWAY) | {"state": "active", "members": {}, "name": "rsu-1"}
    )
    assert node_text.gateway_state(unheard).text == "offline"
    shown = (
        node_text.gateway_backlog(unheard),
        gateways.uplink(unheard),
        node_text.gateway_version(unheard),
    )
    assert shown == (None, None, None)
    assert node_text.gateway_state(gateway(state="revoked")).text == "revoked"


@pytest.mark.parametrize(("epsilon", "is_advised"), [(1, True), (query_text.EPSILON_MAX, False)])
def test_more_epsilon_is_advised_only_below_its_maximum(epsilon: float, is_advised: bool) -> None:
    query = parse(QuestionPreview, {"epsilon": epsilon, "columns": []})
    assert ("raise ε" in query_text.against_noise(query)) == is_advised
