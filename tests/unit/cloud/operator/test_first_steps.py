"""``new``, and the flags that shorten the way to a first release."""

from __future__ import annotations

import shlex
from argparse import Namespace
from pathlib import Path
from unittest.mock import MagicMock

import pytest

from hetertrain import _cli, read_table
from hetertrain_cloud.client.parsing import as_sent, parse
from hetertrain_cloud.operator.jobs import job_requests
from hetertrain_cloud.operator.releases import publishing
from hetertrain_cloud.operator.releases.publishers import Keys
from hetertrain_cloud.schemas.job_specification import JobSpecification
from hetertrain_cloud.schemas.jobs import JobShown
from hetertrain_core.base.errors import ControlError, SettingsError, TableError, TaskError
from hetertrain_core.identity.enrolment import Enrolled
from tests.support.cloud.clients import stub_client
from tests.support.cloud.jobs.job_arguments import job

pytestmark = pytest.mark.forks_tasks


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "operator"))


def printed_commands(capsys) -> list[list[str]]:
    lines = capsys.readouterr().out.splitlines()
    return [shlex.split(line)[1:] for line in lines if line.startswith("  hetertrain ")]


def test_new_writes_the_same_sample_each_time_and_prints_commands_that_parse(capsys) -> None:
    assert _cli.main(["new", "my tasks/fuel-2"]) == 0
    printed, commands = printed_commands(capsys), _cli.installed_commands()
    tried, created, released = (_cli._parse(w, commands) for w in printed)
    assert all(Path(path).exists() for path in (tried.task, tried.data, created.sample))
    assert created.name == released.job == "fuel-2"
    assert 'JOB = "fuel-2"' in Path("my tasks/fuel-2/predict.py").read_text()
    JobSpecification(task="task:Consumption", **job_requests._read_options(created.file))
    assert {row["vehicle"] for row in read_table(tried.data)} == {"car-1", "car-2", "car-3"}
    assert _cli.main(["new", "other"]) == 0
    assert Path("other/trips.csv").read_bytes() == tried.data.read_bytes()


def test_a_new_task_holds_out_the_same_trips_after_old_rows_are_deleted() -> None:
    from hetertrain_cloud.operator.new.template.task import read_rows

    _cli.main(["new", "fuel"])
    for folder in Path("fuel/data").iterdir():
        node = MagicMock(data_directory=folder)
        trained = {tuple(row) for row in read_rows(node, held_out=False).tolist()}
        header, _, *rows = (folder / "trips.csv").read_text().splitlines(keepends=True)
        (folder / "trips.csv").write_text("".join([header, *rows]))
        held = {tuple(row) for row in read_rows(node, held_out=True).tolist()}
        assert 40 <= len(held) <= 120
        assert not held & trained


@pytest.mark.parametrize("held_out", [False, True])
def test_a_new_task_leaves_out_rare_bad_rows_and_fails_on_frequent_ones(held_out) -> None:
    from hetertrain_cloud.operator.new.template.task import FEATURES, TARGET, read_rows

    def read(speeds: list[str]) -> int:
        rows = (f"{trip},{speed},0,0,8\n" for trip in range(20) for speed in speeds)
        Path("trips.csv").write_text(f"trip,{','.join(FEATURES)},{TARGET}\n{''.join(rows)}")
        return len(read_rows(MagicMock(data_directory=Path()), held_out=held_out))

    with pytest.warns(UserWarning, match="rows left out.*line"):
        assert read(["50"] * 30 + ["nan", "inf", ""]) == read(["50"] * 30)
    with pytest.raises(TableError, match="speed_kmh"):
        read(["50", "nan"])


@pytest.mark.slow
def test_a_new_task_can_be_tried_as_printed(capsys) -> None:
    _cli.main(["new", "fuel"])
    assert _cli.main([*printed_commands(capsys)[0], "--steps", "20"]) == 0
    assert "mae" in capsys.readouterr().out


@pytest.mark.parametrize("name", ["folder", "folder/mine", "folder/mine/below", "no name", ".."])
def test_new_overwrites_nothing_and_refuses_what_is_no_name(name: str, capsys) -> None:
    Path("folder").mkdir()
    Path("folder/mine").write_text("mine")
    assert _cli.main(["new", name]) != 0
    assert capsys.readouterr().err.startswith("error[")
    assert [str(path) for path in Path().rglob("*")] == ["folder", "folder/mine"]
    assert Path("folder/mine").read_text() == "mine"


def test_enrolment_links_the_data_once_and_replaces_nothing(monkeypatch, capsys) -> None:
    place = Path("car/state/car/data")
    enrol = MagicMock(return_value=Enrolled("car", (), Path("car/hetertrain.toml"), place))
    monkeypatch.setattr("hetertrain_core.identity.enrolment.enrol", enrol)
    words = ["vehicle", "enroll", "--url=u", "--token=c", "--node=car", "--directory=car", "--data"]
    assert _cli.main([*words, "trips"]) == SettingsError.exit_code
    enrol.assert_not_called()
    Path("trips").mkdir()
    Path("others").mkdir()
    assert _cli.main([*words, "trips"]) == _cli.main([*words, "trips"]) == 0
    assert _cli.main([*words, "others"]) == SettingsError.exit_code
    assert "exists: move it away" in capsys.readouterr().err
    assert place.resolve() == Path("trips").resolve()


def test_login_bootstraps_and_makes_a_publisher_only_once(monkeypatch, capsys) -> None:
    client = MagicMock(**{"post.return_value": {"secret": "s"}, "get.return_value": {"rights": []}})
    client.delete.return_value = None
    trusted = MagicMock(return_value=stub_client(client).http)
    monkeypatch.setattr("hetertrain_core.identity.control.ControlClient", trusted)
    monkeypatch.setattr("sys.stdin", MagicMock(isatty=lambda: True))
    typed = iter(["one", "typo", "one", "one", "one"])
    monkeypatch.setattr("getpass.getpass", lambda _: next(typed))
    words = ["login", "--url=u", "--name=admin", "--cloud-state=state", "--as-publisher"]
    assert _cli.main(words) == SettingsError.exit_code
    Path("state/control/authority").mkdir(parents=True)
    Path("state/control/authority/authority.crt").write_text("pem")
    Path("state/control/bootstrap-token").write_text("once\n")
    assert _cli.main(words) != 0
    assert "passwords differ" in capsys.readouterr().err
    assert (client.post.call_count, Keys.here().names) == (0, [])

    assert _cli.main(words) == 0
    trusted.assert_called_with("u", authority_pem="pem")
    client.post.assert_any_call("/bootstrap", {"name": "admin", "password": "one", "token": "once"})
    signer = Keys.here().signer("admin")[2]
    Path("state/control/bootstrap-token").unlink()
    assert _cli.main(words) == 0
    assert [call.args[0] for call in client.post.call_args_list].count("/bootstrap") == 1
    assert Keys.here().signer("admin")[2] == signer


@pytest.mark.parametrize(
    ("answers", "seconds", "error", "said"),
    [
        ([job("running", stop_when="r"), job("completed")], 1e6, LookupError, "released"),
        (
            [job("stopped", max_versions=3), job("stopped") | {"wanted": "stopped"}],
            1e6,
            LookupError,
            "released",
        ),
        ([job("running", stop_when="r")], 0, ControlError, "nothing was released"),
        ([job("running", stop_when="r") | {"warnings": ["no mae"]}], 0, ControlError, "no mae"),
        ([job("running")], 1e6, SettingsError, "neither max_versions nor stop_when"),
        ([], float("nan"), SettingsError, "0 or more"),
    ],
)
def test_a_release_waits_for_the_jobs_end(answers, seconds, error, said, monkeypatch) -> None:
    monkeypatch.setattr(publishing, "POLL_SECONDS", 0)
    Keys.here().add("admin")
    commands = _cli.installed_commands()
    arguments: Namespace = _cli._parse(
        ["release", "create", "j", f"--wait-seconds={seconds}"], commands
    )
    client = MagicMock(**{"get.side_effect": answers, "post.side_effect": LookupError("released")})
    with pytest.raises(error, match=said):
        publishing.create_release(stub_client(client), arguments)
    assert client.get.call_count == len(answers)


def test_a_release_shows_that_it_waits_for_the_job_and_for_the_export(monkeypatch, capsys) -> None:
    monkeypatch.setattr(publishing, "POLL_SECONDS", 0)
    Keys.here().add("admin")
    arguments = _cli._parse(
        ["release", "create", "j", "--wait-seconds=9"], _cli.installed_commands()
    )
    release = {"name": "j-1", "version": 1, "state": "exporting", "origin": {}, "warnings": []}
    release |= {"watch": "", "eligible_labels": {}}  # It also answers the preview.
    answers = [job("completed"), release | {"state": "failed", "reason": "no memory"}]
    client = MagicMock(**{"get.side_effect": answers, "post.return_value": release})
    with pytest.raises(TaskError, match="no memory"):
        publishing.create_release(stub_client(client), arguments)
    said = capsys.readouterr().err
    assert said.index("Waiting for the job's result …") < said.index("Waiting for the export …")


def test_a_change_shows_that_it_waits_for_the_new_code(monkeypatch, capsys) -> None:
    monkeypatch.setattr(job_requests, "POLL_SECONDS", 0)
    changing, done = ({"name": "j", "waiting_for": {"code": c}} for c in ("code_changing", "nodes"))
    client = stub_client(MagicMock(**{"get.return_value": done}))
    assert as_sent(job_requests._wait_for_code(client, parse(JobShown, changing))) == done
    assert "Waiting for the job to switch to the new code …" in capsys.readouterr().err
