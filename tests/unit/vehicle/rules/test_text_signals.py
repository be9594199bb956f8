"""Signals that arrive as text, or in another letter case, meet the rules that they should."""

from pathlib import Path

import pytest

from hetertrain._data.live.table import SignalsHeard, SignalTable
from hetertrain_core.base import config
from hetertrain_core.base.errors import SettingsError
from hetertrain_vehicle.rules.permission import Permissions
from hetertrain_vehicle.settings import VehicleSettings
from tests.support.nodes.ledgers import NOON, ledger


@pytest.mark.parametrize(
    ("rule", "text", "may_train"),
    [
        ("network in wifi, ethernet", "WIFI", True),
        ("network == WIFI", "WIFI", True),
        ("network != cellular", "CELLULAR", False),
        ("speed < 1", "0.5", True),
        ("speed < 1", "50", False),
        ("speed < 1", "-inf", False),
        ("speed < 1", "", False),
        ("charging == true", "True", True),
        ("charging == true", "1", False),
        ("gear != P", "1", True),
        ("gear != P or gear > 3", "1", True),
    ],
)
def test_text_is_read_as_its_rule_expects(
    tmp_path: Path, rule: str, text: str, may_train: bool
) -> None:
    permissions = Permissions((rule,), (), SignalTable(None), ledger(tmp_path), lambda: "none")
    permissions.hear(SignalsHeard({rule.split()[0]: text}, is_whole=True), 0.0)
    assert (not permissions.judge(permissions.network(0.0), 0.0, NOON).train) is may_train


def test_a_link_type_in_capitals_counts_against_its_budget(tmp_path: Path) -> None:
    counts = ledger(tmp_path, megabytes_per_month={"cellular": 1})
    counts.count_bytes("CELLULAR", 2_000_000, NOON)
    assert "used up" in counts.send_refusal("CELLULAR", NOON)


def test_a_budget_for_a_misspelt_link_type_is_refused() -> None:
    flags = {"node": "car-1", "megabytes_per_month": {"celular": 1}}
    with pytest.raises(SettingsError, match=r"celular.*cellular"):
        config.load(VehicleSettings, flags, None).settings.state()
