"""What `hetertrain cloud --role` accepts."""

from typing import Any

import pytest
from pydantic import ValidationError

from hetertrain_cloud.control.settings import CloudSettings

SHARED: dict[str, Any] = {"database_url": "postgresql://fleet@db/fleet", "broker": "mosquitto"}


@pytest.mark.parametrize("role", ["control", "aggregators"])
@pytest.mark.parametrize(
    ("change", "advice"),
    [
        ({"database_url": None}, "set database_url"),
        ({"database_url": "sqlite:///control.db"}, "set database_url"),
        ({"broker": "embedded"}, "own embedded broker"),
        ({"broker": "managed"}, "own managed broker"),
    ],
)
def test_a_role_is_refused_with_what_it_cannot_share(
    role: str, change: dict[str, Any], advice: str
) -> None:
    given = SHARED | {"role": role}
    settings = CloudSettings(**given)
    assert settings.runs_control == (role == "control") != settings.runs_aggregators
    with pytest.raises(ValidationError, match=advice):
        CloudSettings(**given | change)
