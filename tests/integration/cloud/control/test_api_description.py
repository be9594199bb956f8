"""The API answers as its description says, to what is right and to what is wrong."""

from __future__ import annotations

import pytest
import schemathesis
from hypothesis import HealthCheck, assume, given, settings
from hypothesis.strategies import SearchStrategy
from schemathesis import Case, GenerationMode
from schemathesis.specs.openapi.checks import negative_data_rejection, positive_data_acceptance

from tests.support.cloud.control import JOB, Bench

EXAMPLES = [4, pytest.param(10, marks=pytest.mark.soak)]
"""For each operation."""
TOO_LARGE = 413
"""A body of any size may be tried, and is refused before it is read."""


def test_what_is_read_from_the_api_has_the_described_form(bench: Bench) -> None:
    client = bench.client()
    bench.enrol(client, "car-1")
    client.post("/api/v1/jobs", json=JOB)
    schema = schemathesis.openapi.from_asgi("/openapi.json", bench.app)
    # Events are waited for, and a node's log needs a broker.
    reads = schema.include(method="GET").exclude(path_regex="v1/events$|/log$").get_all_operations()
    num_answered = 0

    for operation in (each.ok() for each in reads):
        name = "car-1" if "/nodes/" in operation.path else JOB["name"]
        names = {
            each.name: name if each.name == "name" else 1 for each in operation.path_parameters
        }
        case = operation.Case(path_parameters=names)
        answer = case.call(headers={"Authorization": client.headers["authorization"]})
        case.validate_response(answer, excluded_checks=[positive_data_acceptance])
        num_answered += answer.status_code == 200
    assert num_answered > 20


@pytest.mark.slow
@pytest.mark.parametrize("mode", [GenerationMode.POSITIVE, GenerationMode.NEGATIVE])
@pytest.mark.parametrize("examples", EXAMPLES)
def test_the_api_answers_as_its_description_says(
    bench: Bench, mode: GenerationMode, examples: int
) -> None:
    client = bench.client()
    bench.enrol(client, "car-1")
    client.post("/api/v1/jobs", json=JOB)
    # Events would be waited for as long as was asked for.
    schema = schemathesis.openapi.from_asgi("/openapi.json", bench.app)
    operations = [each.ok() for each in schema.exclude(path="/api/v1/events").get_all_operations()]

    for operation in operations:
        if mode is GenerationMode.POSITIVE or operation.body or operation.query:
            converse(operation.as_strategy(generation_mode=mode), dict(client.headers), examples)
    assert len(operations) > 35


def vanishes(value: object) -> bool:
    """Tell whether nothing of a value stands in an address."""
    if isinstance(value, dict):
        value = list(value.values())
    return value is None or (isinstance(value, list) and all(map(vanishes, value)))


def converse(cases: SearchStrategy[Case], headers: dict[str, str], examples: int) -> None:
    authorization = {"Authorization": headers["authorization"]}

    @settings(
        max_examples=examples,
        deadline=None,
        derandomize=True,
        database=None,
        suppress_health_check=list(HealthCheck),
    )
    @given(case=cases)
    def check(case: Case) -> None:
        # A wrong value that no address can carry makes a request that is right.
        assume(not any(map(vanishes, (case.query or {}).values())))
        # Of several values the last one counts, and that may be right.
        assume(not any(isinstance(value, list) for value in (case.query or {}).values()))
        # What is well formed may still be refused, as a certificate request that is none.
        answer = case.call(headers=authorization)
        excluded = [positive_data_acceptance]
        if any(isinstance(value, dict) for value in (case.query or {}).values()):
            excluded.append(negative_data_rejection)  # An object is sent as its keys: valid text.
        if answer.status_code != TOO_LARGE:
            case.validate_response(answer, excluded_checks=excluded)

    check()
