"""``job package`` refuses what cannot work before its dry run, and harms no file."""

import shlex
from pathlib import Path

import pytest

from hetertrain._cli import main
from hetertrain_cloud.operator.releases.publishers import Keys

COMMAND = "job package fuel {} --task fuel --output dist"


@pytest.fixture
def refusal(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    Path("fuel").mkdir()
    Path("fuel/task.py").write_text("RATE = 1\n")
    Path("wrong.toml").write_text("priority = 1000")
    Path("private.toml").write_text("[privacy]")

    def refusal(line):
        assert main(shlex.split(line)) != 0
        return capsys.readouterr().err

    return refusal


@pytest.mark.parametrize(
    ("file", "flags", "text"),
    [
        ("", "", "choose the signer with --publisher"),
        ("wrong.toml", "", "the job is invalid: priority"),
        ("", "--scaling distances", "--scaling needs a file"),
        ("private.toml", "--initial-model job:old", "GET /api/v1/initial-models/job:old"),
    ],
)
def test_a_refusal_names_its_remedy_and_writes_nothing(refusal, file, flags, text):
    assert text in refusal(f"{COMMAND.format(file)} {flags}")
    assert [*Path().rglob("dist")] == []


def test_a_file_of_the_user_is_not_replaced(refusal):
    Keys.here().add("pipeline")
    Path("dist").mkdir()
    Path("dist/job.json").write_text("{}")
    assert "was not written by this command" in refusal(COMMAND.format("dist/job.json"))
    assert Path("dist/job.json").read_text() == "{}"
