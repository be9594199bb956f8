"""This machine remembers each job's sample, as far as its disk allows."""

from types import SimpleNamespace

from hetertrain_cloud.operator.access.login import login_file
from hetertrain_cloud.operator.releases.samples import remember_sample, sample_of

CLIENT = SimpleNamespace(http=SimpleNamespace(url="https://cloud.example"))


def test_a_sample_is_remembered_in_a_private_file(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    remember_sample(CLIENT, "fuel", tmp_path)
    assert sample_of(CLIENT, "fuel") == tmp_path.resolve()
    assert login_file().with_name("samples.json").stat().st_mode & 0o777 == 0o600


def test_a_file_that_cannot_be_written_fails_no_command(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    login_file().with_name("samples.json").mkdir(parents=True)
    remember_sample(CLIENT, "fuel", tmp_path)
    assert sample_of(CLIENT, "fuel") is None
