"""A vehicle's ledger at noon."""

from __future__ import annotations

from datetime import datetime
from pathlib import Path

from hetertrain_core.base.logging import silent_logger
from hetertrain_vehicle.rules.budgets import BudgetLedger, BudgetLimits

NOON = datetime(2026, 12, 2, 12)  # local


def ledger(directory: Path, **limits: object) -> BudgetLedger:
    return BudgetLedger(directory, BudgetLimits(**limits), silent_logger())  # type: ignore[arg-type]
