"""No command deletes or overwrites a file that it did not write."""

import argparse
from datetime import UTC, datetime
from pathlib import Path

import pytest

from hetertrain._cli import main
from hetertrain_cloud.control.access.pki.authority import Authority
from hetertrain_cloud.control.broker.first_files import DYNSEC_FILE, write_broker_files
from hetertrain_cloud.operator.commands import _download
from hetertrain_core.base.errors import SettingsError
from hetertrain_core.identity.security import write_private
from hetertrain_core.storage.outputs import RECORD_FILE, replacing
from hetertrain_lab.page import is_page, write_page
from hetertrain_lab.sim.learning.dealing import deal_table
from tests.support.paths import ROOT

ROWS = "car,x\na,1\nb,2\nc,3\n"
SCENARIO = ROOT / "scenarios" / "tunnel.toml"


def put(path: Path, text: str = "mine") -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    return path


def names(folder: Path) -> list[str]:
    return sorted(path.name for path in folder.glob("[!.]*"))


def test_dealing_twice_into_the_users_data_folder_keeps_their_files(tmp_path: Path) -> None:
    table = put(tmp_path / "rows.csv", ROWS)
    put(tmp_path / "notes.txt")
    deal_table(table, "car", 3, tmp_path)
    deal_table(table, "car", 2, tmp_path)
    assert names(tmp_path) == ["notes.txt", "rows.csv", "vehicle-000", "vehicle-001"]
    assert table.read_text() == ROWS


def test_a_table_in_a_dealt_folder_is_refused(tmp_path: Path) -> None:
    deal_table(put(tmp_path / "rows.csv", ROWS), "car", 2, tmp_path)
    with pytest.raises(SettingsError, match="this run replaces"):
        deal_table(tmp_path / "vehicle-000" / "rows.csv", "car", 2, tmp_path)


def test_output_without_a_record_is_set_aside_once(tmp_path: Path) -> None:
    table, data = put(tmp_path / "rows.csv", ROWS), tmp_path / "data"
    put(data / "vehicle-000" / "rows.csv")
    deal_table(table, "car", 2, data)
    deal_table(table, "car", 2, data)
    assert names(data) == ["previous-1", "vehicle-000", "vehicle-001"]
    assert (data / "previous-1" / "vehicle-000" / "rows.csv").read_text() == "mine"


@pytest.mark.parametrize("name", ["added.txt", "written.txt"])
def test_output_that_the_user_changed_survives_a_rerun(tmp_path: Path, name: str) -> None:
    with replacing(tmp_path, ["run"], lambda _: False):
        put(tmp_path / "run" / "written.txt", "the command's")
    put(tmp_path / "run" / name)
    with replacing(tmp_path, ["run"], lambda _: False):
        assert not (tmp_path / "run").exists()
    assert (tmp_path / "previous-1" / "run" / name).read_text() == "mine"


def test_a_damaged_record_deletes_nothing(tmp_path: Path) -> None:
    write_page(tmp_path / "page.html", "title", [])
    put(tmp_path / RECORD_FILE, '{"page.ht')
    with replacing(tmp_path, ["page.html"], is_page):
        assert names(tmp_path / "previous-1") == ["page.html"]


@pytest.mark.parametrize(
    ("command", "name"),
    [
        ("try task.py --output .", "report.html"),
        ("try task.py --output .", "metric.png"),
        ("try task.py --data rows.csv --by car --output .", "data/vehicle-000/log.csv"),
        ("demo --seconds 1 --output .", "sap/orders.csv"),
        ("demo --seconds 1 --output .", "fedavg/train.py"),
        ("demo --seconds 1 --output .", "report.html"),
        ("demo --seconds 1 --console --output .", "console/index.js"),
        ("bench speedup --quick --output .", "entries.jsonl"),
        ("simulate scenario.toml --plot index.html", "index.html"),
        ("vehicle inspect --node a --job j --task t:T --content notes", "notes"),
    ],
)
def test_a_command_refuses_to_replace_a_file_of_the_users(
    command: str,
    name: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("signal.signal", lambda *_: None)
    put(tmp_path / "rows.csv", ROWS)
    put(tmp_path / "scenario.toml", SCENARIO.read_text())
    own = put(tmp_path / name)
    assert main(command.split()) == SettingsError.exit_code
    assert "was not written by this command" in capsys.readouterr().err
    assert own.read_text() == "mine"


def test_a_download_does_not_replace_another_file(tmp_path: Path) -> None:
    with pytest.raises(SettingsError, match="was not written"):
        _download(None, argparse.Namespace(to=put(tmp_path / "model.safetensors")))


def test_a_temporary_file_does_not_take_a_name_of_the_users(tmp_path: Path) -> None:
    own = put(tmp_path / "node.tmp")
    write_private(tmp_path / "node.crt", b"certificate")
    assert own.read_text() == "mine"


@pytest.mark.parametrize("name", [DYNSEC_FILE, "broker.crt", "authority.crt"])
def test_the_files_of_another_broker_are_set_aside(tmp_path: Path, name: str) -> None:
    put(tmp_path / "broker" / name)
    now = datetime.now(UTC)
    write_broker_files(Authority(tmp_path / "ca", now, None), tmp_path / "broker", ("a",), now)
    assert (tmp_path / "broker" / "previous-1" / name).read_text() == "mine"
