"""``--output`` writes a token into a private file."""

import pytest

from hetertrain_core.base.errors import SettingsError

CREATE = [("token create", "reports", "--scope", "jobs:read"), ("enrolment-token create",)]


@pytest.fixture(autouse=True)
def unchecked(monkeypatch):
    """This operator has no login file, whose authority an enrolment token is compared with."""
    target = "hetertrain_cloud.operator.access.enrolment_token.checked_token"
    monkeypatch.setattr(target, lambda _client, made: made)


@pytest.mark.parametrize("create", CREATE)
def test_a_token_file_is_private_even_if_its_predecessor_was_not(operator, tmp_path, create):
    file = tmp_path / "token"
    file.write_text(earlier := operator.run(*create).out)
    file.chmod(0o644)
    said = operator.run(*create, "--output", str(file))
    assert file.stat().st_mode & 0o777 == 0o600
    assert file.read_text() != earlier
    assert file.read_text()[:3] == earlier[:3]
    assert file.read_text().strip() not in said.out + said.err


@pytest.mark.parametrize("flags", [["notes"], ["link"], ["."], ["new", "--json"]])
def test_no_token_is_created_for_an_unusable_output(operator, tmp_path, monkeypatch, flags):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "notes").write_text("mine")
    (tmp_path / "link").symlink_to("elsewhere")
    with pytest.raises(SettingsError):
        operator.run(*CREATE[0], "--output", *flags)
    assert (operator.requests, (tmp_path / "notes").read_text()) == ([], "mine")
