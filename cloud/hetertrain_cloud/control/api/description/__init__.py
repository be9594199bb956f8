"""The API's OpenAPI schema: what the framework derives from the handlers, and what it cannot know.

An operation's id is its handler's name, and its summary is the first clause of that docstring.
``terms`` adds the manual's words. ``examples.json`` has one real call of each operation, and
``python -m tests.support.cloud.api_tour`` records it again.

It may import what ``api`` may.
"""

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from fastapi import FastAPI
from fastapi.openapi.utils import get_openapi

from hetertrain_cloud.control.api.convention import Problem
from hetertrain_cloud.control.api.description.terms import explain_identifiers

type Part = dict[str, Any]

EXAMPLES_FILE = Path(__file__).with_name("examples.json")
SCHEMAS = "#/components/schemas/"
INTRODUCTION = (
    "Manage the fleet's nodes, jobs and releases, and read their results. The manual's guide "
    '"Drive a fleet from your backend" goes from an enrolment token to a rollback.\n\n'
    "Send an API token as `Authorization: Bearer TOKEN`. Each operation names the rights that it "
    "needs, which must be both in the user's role and among the token's scopes. Refusals are "
    "`application/problem+json` with a stable `code`. A later version may add fields to a "
    "response.\n\nWhere a route or a field has another name than in the manual, its description "
    "gives the manual's word."
)
TAGS = {
    "users": "Accounts, sessions and API tokens.",
    "enrolment": "Enrolment tokens, which routes call `claims`, and the nodes' certificates.",
    "nodes": "Single vehicles and gateways. A gateway's role is `edge`.",
    "fleet": "Counts and positions of all nodes.",
    "shards": "Shards and depots, which routes call `cells`.",
    "brokers": "What an MQTT broker fetches from the control plane.",
    "jobs": "Training jobs, and the files that they begin with.",
    "versions": "The versions of a job's model. `promote` keeps a version permanently.",
    "releases": "Models on their way to vehicles. `take-back` is a rollback, and `field` is the "
    "production error.",
    "queries": "Fleet statistics and private evaluations, which routes call `questions`.",
    "system": "Alerts, the audit trail, events, settings and health.",
}
_ETAG = {
    "description": "the revision, which a change must send as If-Match",
    "schema": {"type": "string"},
}


def describe(app: FastAPI) -> Part:
    """Return the schema of an application."""
    schema = get_openapi(
        title=app.title,
        version=app.version,
        description=INTRODUCTION,
        routes=app.routes,
        tags=[{"name": name, "description": text} for name, text in TAGS.items()],
    )
    problem = Problem.model_json_schema(ref_template=SCHEMAS + "{model}")
    schema["components"]["schemas"] |= problem.pop("$defs") | {"Problem": problem}
    schema = _named_by_titles(schema)
    examples = json.loads(EXAMPLES_FILE.read_bytes())
    for operations in schema["paths"].values():
        _mark_revisions(operations)
        for operation in operations.values():
            _summarise(operation)
            _add_example(operation, examples.get(operation["operationId"], {}))
    _open_responses(schema)
    for part in _parts(schema):
        explain_identifiers(part)
    return schema


def _parts(value: object) -> Iterator[Part]:
    """Yield every object at any depth, except those of examples."""
    if isinstance(value, dict):
        yield value
        value = [each for key, each in value.items() if key not in ("example", "default")]
    if isinstance(value, list):
        for each in value:
            yield from _parts(each)


def _named_by_titles(schema: Part) -> Part:
    """Name models by their titles. Pydantic would tell two classes of one name apart by module."""
    models: Part = schema["components"]["schemas"]
    names = {name: model["title"].replace("[", "Of").rstrip("]") for name, model in models.items()}
    for part in _parts(schema):
        if "$ref" in part:
            part["$ref"] = SCHEMAS + names[part["$ref"].removeprefix(SCHEMAS)]
    named: Part = {}
    for name, model in models.items():
        known = named.setdefault(names[name], model | {"title": names[name]})
        assert known == model | {"title": names[name]}, f"give {name} a title of its own"
    schema["components"]["schemas"] = dict(sorted(named.items()))
    return schema


def _mark_revisions(operations: Part) -> None:
    """Require ``If-Match`` where a path takes it, and declare the ``ETag`` that it repeats.

    A handler declares the header as optional, so that it can answer 428 in place of 422.
    """
    for operation in operations.values():
        for each in operation.get("parameters", ()):
            if each["name"] == "if-match":
                each |= {"name": "If-Match", "required": True, "schema": each["schema"]["anyOf"][0]}
                for tagged in (operation, operations["get"]):
                    tagged["responses"]["200"]["headers"] = {"ETag": _ETAG}


def _summarise(operation: Part) -> None:
    """Give an operation its summary, and state its rights, which most tools do not show."""
    text = " ".join(operation["description"].replace("``", "`").split())
    operation["summary"] = re.split(r"[.:;](?: |$)", text)[0]
    if rights := [f"`{right}`" for right in operation.get("security", [{}])[0].get("token", ())]:
        text += f"\n\nRequired rights: {', '.join(rights)}."
    operation["description"] = text


def _add_example(operation: Part, example: Part) -> None:
    given = example.get("parameters", {})
    for each in operation.get("parameters", ()):
        if each["name"] in given:
            each["example"] = given[each["name"]]
    response = operation["responses"].get(example.get("status"), {})
    for key, holder in (("request", operation.get("requestBody", {})), ("response", response)):
        if key in example:
            for content in holder.get("content", {}).values():
                content["example"] = example[key]


def _open_responses(schema: Part) -> None:
    """Allow unknown fields in models that no request has, so that a client survives an upgrade."""
    models: Part = schema["components"]["schemas"]
    pending = [each["requestBody"] for each in _parts(schema["paths"]) if "requestBody" in each]
    requested = set()
    while pending:
        for part in _parts(pending.pop()):
            if (name := part.get("$ref", "").removeprefix(SCHEMAS)) and name not in requested:
                requested.add(name)
                pending.append(models[name])
    for name in models.keys() - requested:
        if models[name].get("additionalProperties") is False:
            del models[name]["additionalProperties"]
