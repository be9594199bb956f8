"""A vehicle's ledger at noon."""

from __future__ import annotations

from datetime import datetime
from pathlib import Path

from hetertrain_core.base.logging import silent_logger
from hetertrain_vehicle.rules.budgets import Ledger, Limits

NOON = datetime(2026, 12, 2, 12)  # local


def ledger(directory: Path, **limits: object) -> Ledger:
    return Ledger(directory, Limits(**limits), silent_logger())  # type: ignore[arg-type]
