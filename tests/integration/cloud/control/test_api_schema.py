"""The schema is all that a backend's author needs."""

import json
from unittest.mock import MagicMock

import pytest
from jsonschema import Draft202012Validator

from hetertrain_cloud.control.api.app import build_app
from hetertrain_cloud.control.api.description import EXAMPLES_FILE
from hetertrain_cloud.control.api.description.terms import TERMS
from tests.support.cloud import api_tour
from tests.support.paths import ROOT

RECORD_AGAIN = "call it in tests/support/cloud/api_tour.py, and run that module"


@pytest.fixture(scope="module")
def schema():
    return build_app(MagicMock()).openapi()


@pytest.fixture(scope="module")
def operations(schema):
    found = [operation for path in schema["paths"].values() for operation in path.values()]
    by_id = {operation["operationId"]: operation for operation in found}
    assert len(by_id) == len(found)
    return by_id


def faults(schema, operation, call):
    """Yield what a call has that its operation does not declare, or lacks that it requires."""

    def check(declared, value):
        validator = Draft202012Validator(declared | {"components": schema["components"]})
        return [f"{error.json_path}: {error.message}" for error in validator.iter_errors(value)]

    declared = {each["name"]: each for each in operation.get("parameters", ())}
    for name in call["parameters"].keys() | {n for n in declared if declared[n]["required"]}:
        yield from check(declared[name]["schema"], call["parameters"][name])
    bodies = {"request": operation.get("requestBody", {})}
    bodies["response"] = operation["responses"][call["status"]]
    for key, body in bodies.items():
        if content := body.get("content", {}).get("application/json"):
            yield from check(content["schema"], call[key])


def test_each_operation_has_an_example_that_fits_its_schema(schema, operations):
    stored = json.loads(EXAMPLES_FILE.read_bytes())
    assert stored.keys() == operations.keys(), RECORD_AGAIN
    for name, operation in operations.items():
        assert list(faults(schema, operation, stored[name])) == [], f"{name}: {RECORD_AGAIN}"
        is_bare = not (stored[name]["parameters"] or stored[name].keys() & {"request", "response"})
        assert is_bare or '"example": ' in json.dumps(operation), name
        assert not is_bare or stored[name]["status"] == "204", name


@pytest.mark.slow
def test_each_operation_succeeds_and_answers_as_its_schema_says(schema, operations, tmp_path):
    calls = api_tour.record(tmp_path)
    assert calls.keys() == operations.keys(), RECORD_AGAIN
    for name, operation in operations.items():
        assert list(faults(schema, operation, calls[name])) == [], name


def test_a_change_requires_the_etag_that_a_read_declares(operations):
    for kind in ("job", "node", "user"):
        parameters = {each["name"]: each for each in operations[f"change_{kind}"]["parameters"]}
        assert parameters["If-Match"]["required"]
        assert "ETag" in operations[f"show_{kind}"]["responses"]["200"]["headers"]


def test_files_are_declared_as_binary_bodies(operations):
    bodies = [operations["upload_file"]["requestBody"]]
    bodies += [o["responses"]["200"] for n, o in operations.items() if n.startswith("download_")]
    for body in bodies:
        assert [each["schema"]["format"] for each in body["content"].values()] == ["binary"]


def test_each_tag_is_declared_and_a_description_names_its_scopes(schema, operations):
    tags = [tag for operation in operations.values() for tag in operation["tags"]]
    assert set(tags) == {tag["name"] for tag in schema["tags"]}
    assert "`claims:read`" in operations["list_alerts"]["description"]


@pytest.mark.parametrize(
    ("model", "field", "word"),
    [
        ("NewClaim", "role", "gateway"),
        ("EnrolmentRequest", "claim", "enrolment token"),
        ("ReleaseStory", "state", "rolled back"),
        ("ReleaseStory", "field", "production error"),
        ("FieldSampleShown", "state", "rule is met"),
        ("LiveState", "tier", "bandwidth class"),
        ("Contribution", "lag", "staleness"),
    ],
)
def test_a_field_with_another_name_gives_the_manuals_word(schema, model, field, word):
    assert word in schema["components"]["schemas"][model]["properties"][field]["description"]


def test_the_schemas_words_are_the_glossarys():
    glossary = (ROOT / "docs/reference/glossary.md").read_text(encoding="utf-8")
    assert [word for word in TERMS.values() if word not in glossary] == []


def test_only_requests_refuse_unknown_fields(schema):
    models = schema["components"]["schemas"]
    assert models["NewRelease"]["additionalProperties"] is False
    assert "additionalProperties" not in models["ReleaseStory"]


def test_a_refusal_says_whether_the_role_or_the_token_lacks_a_right(bench):
    viewer, narrow = bench.client("viewer"), bench.client(None)
    made = viewer.post("/api/v1/tokens", json={"label": "a", "scopes": ["nodes:read"]}).json()
    narrow.headers["Authorization"] = f"Bearer {made['secret']}"

    of_token, of_role = narrow.get("/api/v1/alerts").json(), narrow.get("/api/v1/audit").json()
    misspelt = viewer.post("/api/v1/tokens", json={"label": "a", "scopes": ["job:read"]}).json()

    assert (of_token["code"], of_token["lacking_in"]) == ("right_missing", "token")
    assert "this token's scopes lack the rights claims:read, jobs:read" in of_token["detail"]
    assert (of_role["code"], of_role["lacking_in"]) == ("right_missing", "role")
    assert "role viewer lacks: ask an admin for the role operator or" in of_role["detail"]
    assert "there is no right job:read" in misspelt["detail"]
    assert "lacking_in" not in misspelt
