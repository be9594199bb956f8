"""Finished runs in virtual time, kept for the next benchmark. Real runs are never kept."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable
from dataclasses import asdict
from pathlib import Path

from pydantic import TypeAdapter, ValidationError

from hetertrain_bench.rivals.course import Finish
from hetertrain_core.base.errors import StoreError
from hetertrain_core.storage.files import write_whole

RULES = 2
"""Raise it when the learner, the scoring or a baseline changes: older records then lapse."""


def recorded(directory: Path, key: object, run: Callable[[], Finish]) -> tuple[Finish, bool]:
    """Return a run's result, and whether it was reused. ``repr(key)`` has all that it depends on.

    Raises:
        StoreError: its record is damaged, or cannot be written.
    """
    text = repr((RULES, key))
    path = directory / "records" / f"{hashlib.sha256(text.encode()).hexdigest()[:24]}.json"
    if path.exists():
        try:
            return TypeAdapter(Finish).validate_json(path.read_bytes()), True
        except (OSError, ValidationError) as error:
            raise StoreError(f"{path} is damaged: remove it to repeat its run") from error
    finish = run()
    path.parent.mkdir(parents=True, exist_ok=True)
    write_whole(path, [json.dumps(asdict(finish) | {"key": text}).encode()])
    return finish, False
