"""A package with files from a model hub carries no access token."""

import pytest

from hetertrain_core.base.errors import TaskError
from hetertrain_core.releases.packages.hub_files import check_no_token


@pytest.mark.parametrize("prefix", ["hf_", "hf_oauth_", "hf_jwt_eyJa.b-", "api_org_"])
def test_each_kind_of_token_is_found_and_not_repeated(tmp_path, prefix):
    (path := tmp_path / "task.py").write_text(f"login('{prefix}{'x' * 34}')")
    with pytest.raises(TaskError, match="contains a Hugging Face token") as found:
        check_no_token([path])
    assert "x" * 34 not in str(found.value)


def test_names_that_begin_like_a_token_pass(tmp_path):
    (path := tmp_path / "task.py").write_text("hf_hub_url(hf_oauth_scopes, hf_jwt_key)")
    check_no_token([path])
