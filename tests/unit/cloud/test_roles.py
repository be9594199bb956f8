"""What `hetertrain cloud --role` accepts."""

from pathlib import Path
from typing import Any

import pytest
from pydantic import ValidationError

from hetertrain_cloud.control.settings import CloudSettings
from hetertrain_core.base.errors import SettingsError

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


def test_a_cloud_with_a_store_keeps_no_key_holder_on_one_of_its_machines(tmp_path: Path) -> None:
    alone = SHARED | {"state_directory": tmp_path}
    store = {"store_url": "s3://models", "store_ambient_credentials": True}
    assert CloudSettings(**alone).key_holders.state_directory == tmp_path
    with pytest.raises(SettingsError, match="run hetertrain key-holder"):
        CloudSettings(**alone | store | {"supervisor_name": "one"}).key_holders.reach()
