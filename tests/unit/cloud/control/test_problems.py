"""What the control plane's texts are made of."""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta, timezone
from pathlib import Path

import pytest

from hetertrain_cloud import control
from hetertrain_cloud.control.db.problems import time_text
from hetertrain_core.base.text import many


def test_a_time_in_a_text_is_in_utc_and_says_so() -> None:
    east = timezone(timedelta(hours=9))
    assert time_text(datetime(2026, 1, 1, 8, 30, 5, 999, east)) == "2025-12-31T23:30:05Z"
    assert time_text(datetime(2026, 1, 1, tzinfo=UTC)) == "2026-01-01T00:00:00Z"


def test_no_text_of_the_control_plane_writes_a_time_in_another_way() -> None:
    sources = Path(control.__path__[0]).rglob("*.py")
    found = [p.name for p in sources if re.search(r":%[YF]|strftime", p.read_text("utf-8"))]
    assert found == ["problems.py"]


@pytest.mark.parametrize(
    ("count", "text"), [(0, "0 nodes"), (1, "1 node"), (2, "2 nodes"), (1234, "1,234 nodes")]
)
def test_one_is_singular(count: int, text: str) -> None:
    assert many(count, "node") == text
    assert many(count, "node waits", "nodes wait").startswith(text)
