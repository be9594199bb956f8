"""The job that a command's arguments describe."""

from __future__ import annotations


def job(state: str, **rule: object) -> dict[str, object]:
    known = {"wanted": "running", "nodes_online": 3, "newest": None}
    return known | {"state": state, "waiting_for": {"code": "updates"}, "specification": rule}
