"""``vehicle reset`` leaves nothing of an owner, and deletes no other file without being told to."""

import io
import os

import pytest

from hetertrain._cli import main
from hetertrain._data.logs import cache_files
from hetertrain_core.base.errors import SettingsError, StoreError
from hetertrain_core.identity.enrolment import write_enrolment
from hetertrain_core.storage.database import own_directory
from hetertrain_vehicle.recording import archive
from tests.support.nodes.enrolment import URL, verified
from tests.support.nodes.recording import Car

WRITTEN = (
    *("jobs/fuel/personal.npz", "jobs/fuel/progress.frame", "scratch/decoded/fuel/trip"),
    *("releases/fuel/calibration", "releases/fuel/reports", "releases/fuel/pending"),
    *("evaluation/last-failure.txt", "privacy/ledger", "privacy.witness", "ledger.json"),
)


def write(*paths):
    for path in paths:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("the owner's")


class Vehicle:
    """An enrolled vehicle named car, which has recorded and trained."""

    def __init__(self, root, capsys):
        self.root, self.home, self._capsys = root, root / "vehicle", capsys
        self.state, self.settings = self.home / "state/car", self.home / "hetertrain.toml"
        self.enrol("car")
        own_directory(self.state).close()
        assert Car(self.home / "state").drive(10).park().drive(12).files()
        write(self.home / "node.key", cache_files.user_folder() / "trip")
        write(*(self.state / name for name in WRITTEN))
        self.set('record_signals = ["*"]')

    def enrol(self, node):
        write_enrolment(self.home, URL, verified(node=node), None)

    def set(self, line):
        self.settings.write_text(f"{self.settings.read_text()}{line}\n")

    def files(self):
        paths = (each for each in self.root.rglob("*") if each.is_symlink() or not each.is_dir())
        return {str(each.relative_to(self.root)) for each in paths}

    def reset(self, *flags, code=0):
        assert main(["vehicle", "reset", "--config", str(self.settings), *flags]) == code
        return "".join(self._capsys.readouterr())

    def refuses(self, *flags, error=SettingsError):
        before = self.files()
        said = self.reset(*flags, code=error.exit_code)
        assert self.files() == before
        return said


@pytest.fixture
def car(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr(os, "sync", lambda: None)  # It would wait for other tests' files.
    return Vehicle(tmp_path, capsys)


def test_no_file_is_left_of_any_name_or_of_a_ledger_elsewhere(car):
    write(car.state / "data/trips.csv", car.home / "previous-1/node.crt")
    write(car.home / ".cache/hetertrain/decoded/trip")
    ledger, witness = car.root / "safe/ledger", car.root / "witness"
    write(ledger / "ledger", ledger / "parts/1", witness)
    car.set(f'privacy_directory = "{ledger}"\nprivacy_witness_file = "{witness}"')
    car.enrol("renamed")
    car.reset("--yes", "--delete-data")
    assert car.files() == set()


@pytest.mark.parametrize("name", ["data/trips.csv", "notes.txt", "recordings/job/notes.csv.gz"])
def test_a_file_of_someone_else_needs_the_flag(car, name):
    write(car.state / name)
    assert "--delete-data" in car.refuses("--yes")
    car.reset("--yes", "--delete-data")
    assert car.files() == set()


def test_a_linked_data_folder_is_emptied_and_what_lies_further_is_only_named(car):
    write(car.root / "recorder/day/trip", car.root / "maps/tile", car.home / "agent.log")
    write(car.home / "state/neighbour/owner.lock")
    (car.root / "recorder/maps").symlink_to(car.root / "maps")
    (car.state / "data").symlink_to(car.root / "recorder")
    assert "recorder" in car.refuses("--yes")
    left = car.reset("--yes", "--delete-data").partition("Not deleted")[2]
    assert car.files() == {"maps/tile", "vehicle/agent.log", "vehicle/state/neighbour/owner.lock"}
    assert (car.root / "recorder").is_dir()
    assert all(name in left for name in ("maps", "agent.log", "neighbour"))


def test_a_data_link_to_a_folder_that_holds_the_vehicle_itself_is_refused(car):
    (car.state / "data").symlink_to(car.root)
    assert str(car.root) in car.refuses("--yes", "--delete-data")


def test_settings_that_another_part_shares_are_refused(car):
    car.set("[cloud]")
    assert "[cloud]" in car.refuses("--yes", "--delete-data")


def test_another_name_takes_neither_the_settings_nor_a_folder_that_no_agent_wrote(car):
    before = car.files()
    write(car.home / "state/anna/files/letter")
    assert "anna/files" in car.refuses("--yes", "--node", "anna")
    car.reset("--yes", "--delete-data", "--node", "anna")
    assert car.files() == before - {"cache/hetertrain/decoded/trip"}
    assert "does not exist" in car.refuses("--yes", "--node", "anna")


def test_a_running_agent_is_refused(car):
    with own_directory(car.state):
        assert "running process" in car.refuses("--yes", error=StoreError)


def test_only_the_typed_name_confirms(car, monkeypatch):
    def types(text, *, is_terminal=True):
        monkeypatch.setattr("sys.stdin", stdin := io.StringIO(text))
        stdin.isatty = lambda: is_terminal

    types("car\n", is_terminal=False)
    car.refuses()
    types("yes\n")
    car.refuses()
    types("car\n")
    car.reset()
    assert car.files() == set()


def test_a_reset_that_failed_can_be_repeated(car, monkeypatch):
    remove = archive.remove_path

    def denied(path):
        if path.name == "releases":
            raise PermissionError(path)
        remove(path)

    car.enrol("renamed")
    with monkeypatch.context() as patch:
        patch.setattr(archive, "remove_path", denied)
        assert "incomplete" in car.reset("--yes", code=StoreError.exit_code)
    car.reset("--yes")
    assert car.files() == set()
