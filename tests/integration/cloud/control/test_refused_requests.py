"""What a malformed request is told: which field, and what was expected there."""

from __future__ import annotations

from typing import Any

import pytest

from hetertrain_cloud.schemas.fields import WORDS
from tests.support.cloud.control import Bench, code


@pytest.mark.parametrize(
    ("query", "detail"),
    [
        ("nodes?contains=a%20b", "contains: 1 to 64 letters, digits and . _ -"),
        ("nodes?limit=many", "limit: Input should be a valid integer"),
        ("nodes?limit=0", "limit: Input should be greater than or equal to 1"),
        (
            "nodes?limit=0&state=lost",
            "state: Input should be 'pending', 'active', 'revoked' or 'decommissioned'; limit: ",
        ),
        ("nodes?label=region", "label: KEY=VALUE"),
        ("audit?since=yesterday", "since: Input should be a valid datetime"),
    ],
)
def test_a_wrong_query_is_told_what_was_expected_of_which_field(
    bench: Bench, query: str, detail: str
) -> None:
    answer = bench.client().get(f"/api/v1/{query}")
    assert code(answer) == "request_invalid"
    assert answer.json()["detail"].startswith(detail)


@pytest.mark.parametrize(
    ("body", "detail"),
    [
        ({}, "role: Field required"),
        ({"role": "vehicle", "use": 1}, "use: Extra inputs are not permitted"),
        ({"role": "vehicle", "labels": {"a": "b\n"}}, "labels.a: at most 128 characters"),
        (
            {"role": "vehicle", "labels": {str(n): "" for n in range(17)}},
            "labels: Dictionary should have at most 16",
        ),
        ([], "the body: Input should be"),
    ],
)
def test_a_wrong_body_is_told_what_was_expected_of_which_field(
    bench: Bench, body: Any, detail: str
) -> None:
    answer = bench.client().post("/api/v1/claims", json=body)
    assert code(answer) == "request_invalid"
    assert answer.json()["detail"].startswith(detail)


@pytest.mark.slow
def test_every_pattern_of_the_api_is_explained_in_words(bench: Bench) -> None:
    description = bench.client().get("/openapi.json").json()
    assert patterns(description) <= WORDS.keys()


def patterns(part: Any) -> set[str]:
    """Return all patterns in a part of the API's description."""
    if isinstance(part, list):
        return set().union(*map(patterns, part))
    if not isinstance(part, dict):
        return set()
    own = {part["pattern"]} if isinstance(part.get("pattern"), str) else set()
    keys = set(part.get("patternProperties", ()))
    return own | keys | set().union(*map(patterns, part.values()))
