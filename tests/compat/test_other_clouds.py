"""Commands read the responses of each released cloud, and of a newer one."""

import json
from datetime import datetime
from functools import cache
from pathlib import Path
from types import UnionType
from typing import Annotated, Any, Literal, Union, get_args, get_origin

import pytest
from pydantic import BaseModel

from hetertrain.errors import ControlError
from hetertrain_cloud.client import routes
from tests.support.cloud.printing import printed

__all__ = ["printed"]
SURFACES = {path.stem: path for path in sorted(Path(__file__).parent.glob("surfaces/*.json"))}
AT = "2026-01-31T08:00:00.120000Z"
PLAIN = {str: "text", int: 2, float: 0.25, bool: True, datetime: AT, Any: {}}
READERS = {
    "alerts": routes.list_alerts,
    "audit list": routes.list_entries,
    "audit verify": routes.verify_entries,
    "shard list": routes.list_cells,
    "shard show": routes.show_cell,
    "enrolment-token list": routes.list_claims,
    "gateway list": routes.list_gateways,
    "job list": routes.list_jobs,
    "job status": routes.show_job,
    "node list": routes.list_nodes,
    "node log": routes.read_node_log,
    "node show": routes.show_node,
    "node software": routes.show_fleet,
    "query list": routes.list_questions,
    "query show": routes.show_question,
    "refusal list": routes.list_refusals,
    "release list": routes.list_releases,
    "release show": routes.show_release,
    "release vehicles": routes.list_vehicles,
    "supervisor list": routes.list_supervisors,
    "token list": routes.list_tokens,
    "user list": routes.list_users,
    "version groups": routes.list_groups,
    "version list": routes.list_versions,
    "version results": routes.list_results,
    "version show": routes.show_version,
}


@cache
def surface(cloud):
    return json.loads(SURFACES[cloud].read_text())


def example(kind, fields):
    """Return JSON of a type, with the ``fields`` of a snapshot. None stands for a newer cloud."""
    origin, inner = get_origin(kind), get_args(kind)
    if origin in (Annotated, Union, UnionType):
        return example(inner[0], fields)
    if origin is Literal:
        return "unheard_of" if fields is None and "min" not in inner else inner[0]
    if origin in (list, tuple):
        return [example(inner[0], fields)] * 2
    if origin is dict:
        return {"1": example(inner[1], fields)}
    if isinstance(kind, type) and issubclass(kind, BaseModel):
        return {
            name: example(field.annotation, fields and fields[name])
            for name, field in kind.model_fields.items()
            if fields is None or name in fields
        } | ({"unheard_of": [1]} if fields is None else {})
    return PLAIN.get(kind)


def response(cloud, route):
    """Return what a cloud sends for a route, or None if it lacks the route."""
    fields = None
    if cloud != "newer":
        path = route.template.format_map(dict.fromkeys(route.parameters, "*"))
        if (fields := surface(cloud).get(f"GET /api/v1{path}", {}).get("200")) is None:
            return None
    sent = example(route.model(), fields)
    return sent | {"next_cursor": None} if "next_cursor" in sent else sent


@pytest.mark.parametrize("cloud", [*SURFACES, "newer"])
def test_each_command_shows_a_response_and_its_json_is_what_was_sent(cloud, printed):
    assert response(cloud, routes.list_jobs)
    for name, route in READERS.items():
        if (sent := response(cloud, route)) is None:
            continue
        wanted = sent["items"] if "next_cursor" in sent else sent
        if name == "node software" and not (wanted := sent.get("by_software")):
            with pytest.raises(ControlError, match="answer_invalid"):
                printed(name, "", sent)
            continue
        names = "1 " * len(route.parameters)
        shown = json.loads(printed(name, f"{names} --json", sent))
        assert json.dumps(shown) == json.dumps(wanted), name
        if name == "job status" and "best" not in sent:  # The first cloud had no best version.
            with pytest.raises(ControlError, match="answer_invalid"):
                printed(name, names, sent)
        else:
            assert printed(name, names, sent), name


def test_what_an_older_cloud_does_not_say_is_not_shown_as_a_fact(printed):
    def cells(name, arguments=""):
        table = printed(name, arguments, response("9092b99", READERS[name])).replace("│", " ")
        return [line for line in table.splitlines() if "text" in line or AT in line][-1].split()

    assert cells("node list").count("-") == 1  # Its software.
    assert cells("version list", "fuel")[-1] == "-"  # Whether it is the best.
    release = response("9600e20", routes.show_release) | {"state": "complete"}
    assert "Production" not in printed("release show", "fuel-1", release)
