"""Commands read the responses of a newer cloud."""

import json
from datetime import datetime
from types import UnionType
from typing import Annotated, Any, Literal, Union, get_args, get_origin

import pytest
from pydantic import BaseModel

from hetertrain_cloud.client import routes
from tests.support.cloud.printing import printed

__all__ = ["printed"]
AT = "2026-01-31T08:00:00.120000Z"
PLAIN = {str: "text", int: 2, float: 0.25, bool: True, datetime: AT, Any: {}}
READERS = {
    "alerts": routes.list_alerts,
    "audit list": routes.list_entries,
    "audit verify": routes.verify_entries,
    "shard list": routes.list_shards,
    "shard show": routes.show_shard,
    "enrolment-token list": routes.list_enrolment_tokens,
    "gateway list": routes.list_gateways,
    "job list": routes.list_jobs,
    "job status": routes.show_job,
    "node list": routes.list_nodes,
    "node log": routes.read_node_log,
    "node show": routes.show_node,
    "node software": routes.show_fleet,
    "query list": routes.list_queries,
    "query show": routes.show_query,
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


def example(kind):
    """Return JSON of a type, with a state and a field that this release does not know."""
    origin, inner = get_origin(kind), get_args(kind)
    if origin in (Annotated, Union, UnionType):
        return example(inner[0])
    if origin is Literal:
        return "unheard_of" if "min" not in inner else inner[0]
    if origin in (list, tuple):
        return [example(inner[0])] * 2
    if origin is dict:
        return {"1": example(inner[1])}
    if isinstance(kind, type) and issubclass(kind, BaseModel):
        fields = {name: example(field.annotation) for name, field in kind.model_fields.items()}
        return fields | {"unheard_of": [1]}
    return PLAIN.get(kind)


@pytest.mark.parametrize("name", READERS)
def test_each_command_shows_a_response_and_its_json_is_what_was_sent(name, printed):
    sent = wanted = example(READERS[name].model())
    if "next_cursor" in sent:
        sent, wanted = sent | {"next_cursor": None}, sent["items"]
    if name == "node software":
        wanted = sent["by_software"]
    names = "1 " * len(READERS[name].parameters)
    assert json.dumps(json.loads(printed(name, f"{names} --json", sent))) == json.dumps(wanted)
    assert printed(name, names, sent)
