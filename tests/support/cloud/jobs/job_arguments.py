"""The job that a command's arguments describe."""

from __future__ import annotations

UNEVALUATED = {"best_metrics": {}, "headline": None} | dict.fromkeys(
    ("best_evaluation", "newest_evaluation", "node_evaluation", "candidate")
)
"""What the API sends about the evaluations of a job that has none."""


def job(state: str, **rule: object) -> dict[str, object]:
    known = {"wanted": "running", "vehicles_online": 3, "warnings": []}
    known |= UNEVALUATED | {"newest": None}
    return known | {"state": state, "waiting_for": {"code": "updates"}, "specification": rule}
