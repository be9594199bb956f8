"""Adds the manual's word to the description of each field whose name or value has another one."""

import json
import re
from typing import Any

TERMS = {
    "cell_hosts": "shard",
    "claim": "enrolment token",
    "cut": "aggregation step",
    "decayed": "degraded",
    "edge": "gateway",
    "field": "production error",
    "holds": "rule is met",
    "lag": "staleness",
    "not_eligible": "blocked",
    "promoted": "kept",
    "question": "query",
    "resting": "idle",
    "standby": "idle",
    "taken_back": "rolled back",
    "tier": "bandwidth class",
    "verdict": "result",
}
"""The glossary's words by identifier. ``cell`` and ``figure`` have two meanings, and are left to
each field's own description."""
_PLAIN_WORDS = ("cut", "field", "holds", "promoted")
"""In a sentence, these are ordinary words."""


def explain_identifiers(part: dict[str, Any]) -> None:
    """Complete the descriptions of a model's fields, or of an operation's parameters."""
    if "operationId" in part:
        for parameter in part.get("parameters", ()):
            _explain(parameter["name"], parameter)
    elif part.get("type") == "object":
        for name, field in part.get("properties", {}).items():
            _explain(name, field)


def _explain(name: str, field: dict[str, Any]) -> None:
    text = field.get("description", "")
    choices = "".join(re.findall(r'"enum": \[.*?\]', json.dumps(field)))
    notes = [
        f'the manual says "{word}" for `{identifier}`'
        for identifier, word in TERMS.items()
        if word not in text
        and re.search(
            rf"(?<![a-z]){identifier}(?![a-z])",
            f"{name} {choices} {'' if identifier in _PLAIN_WORDS else text}",
        )
    ]
    if notes:
        field["description"] = "; ".join(filter(None, (text, *notes)))
