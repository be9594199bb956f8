"""Follows a job into a tracker."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np
from safetensors.numpy import save_file
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from tests.support.cloud.clients import stub_client
from tests.support.cloud.jobs.job_arguments import UNEVALUATED

AT = "2026-01-01T00:00:00Z"


@dataclass
class Api:
    rows: list[dict[str, Any]]
    job: dict[str, Any] = field(default_factory=dict)
    errors: list[BaseException | None] = field(default_factory=list)
    """What the next requests for metrics raise."""
    schema: dict[str, Any] | None = None
    trained_with: dict[str, Any] = field(default_factory=dict)
    """The parameters of every version."""

    @property
    def client(self):
        return stub_client(self)

    def get(self, path: str, limit: int = 0, after: int | None = None, **_: object) -> Any:
        if path.endswith("/job-schema"):
            return {"parameters": self.schema}
        if "/versions/" in path:
            return dict.fromkeys(("version", "run_id", "num_nodes"), 7) | {
                "parameters": self.trained_with,
                "package": "",
                "at": AT,
            }
        if not path.endswith("/metrics"):
            usual = {"created_at": AT, "promoted": [], "version": 7, "specification": {}}
            return UNEVALUATED | usual | self.job
        if self.errors and (error := self.errors.pop(0)):
            raise error
        rows = [{"nodes": None, "examples": None, "is_open": False} | each for each in self.rows]
        if after is None:
            return rows[-limit:]
        return [each for each in rows if each["version"] > after][:limit]

    def download(self, _path: str, target: Path) -> None:
        save_file({"weight": np.zeros(1)}, target, {"digest": "abc"})


def curve(folder: Path, name: str = "mae") -> list[tuple[int, float]]:
    events = EventAccumulator(str(folder / "job")).Reload()
    return [(each.step, each.value) for each in events.Scalars(name)]
