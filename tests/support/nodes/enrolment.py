"""The control plane's answer to an enrolment."""

from __future__ import annotations

from typing import Any

from hetertrain_core.identity.issued import VerifiedEnrolment

URL = "https://cloud.example.org:8443"


def answer(*jobs: str, is_tls: bool = True, **broker: Any) -> dict[str, Any]:
    place = {"host": "broker", "port": 8883, "websocket_path": None, "is_tls": is_tls}
    return {
        "node": "car-1",
        "role": "vehicle",
        "jobs": jobs,
        "authority": "authority",
        "certificate": "certificate",
        "broker": place | broker,
    }


def verified(*jobs: str, node: str = "car-1", **broker: Any) -> VerifiedEnrolment:
    return VerifiedEnrolment(**answer(*jobs, **broker) | {"node": node})
