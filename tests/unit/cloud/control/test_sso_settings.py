"""Mistakes in the settings of single sign-on are refused before the cloud starts."""

import sys

import pytest

from hetertrain_cloud.console.gate import login_page
from hetertrain_cloud.control.access.sso.relying_party import check_installation
from hetertrain_cloud.control.settings import CloudSettings
from hetertrain_core.base.config import load
from hetertrain_core.base.errors import SettingsError

VALID = {"sso_issuer": "https://localhost", "sso_client_id": "c", "sso_admin_groups": ["it", "ml"]}


def settings(**changes):
    return load(CloudSettings, VALID | changes, None).settings


@pytest.mark.parametrize(
    ("changes", "said"),
    [
        ({"sso_issuer": None}, "no effect without sso_issuer"),
        ({"sso_issuer": "http://login.example.org"}, "https://HOST"),
        ({"sso_issuer": "https://localhost/.well-known/openid-configuration"}, "write it without"),
        ({"sso_client_id": None}, "needs sso_client_id"),
        ({"sso_admin_groups": []}, "nobody could use"),
        ({"sso_viewer_groups": [" "]}, "at least 1 character"),
        ({"sso_viewer_groups": ["it"]}, "'it' has two roles"),
        ({"sso_client_secret_file": "/dev/null"}, "is empty"),
        ({"sso_client_secret_file": "/missing"}, "cannot read sso_client_secret_file"),
        ({"sso_ca_file": __file__}, "cannot use sso_ca_file"),
    ],
)
def test_a_mistake_is_named(changes, said):
    with pytest.raises(SettingsError, match=said):
        check_installation(settings(**changes))


def test_only_single_sign_on_needs_the_extra(monkeypatch):
    monkeypatch.setitem(sys.modules, "authlib", None)
    check_installation(CloudSettings())
    with pytest.raises(SettingsError, match=r"\.\[sso\]"):
        check_installation(settings())


def test_groups_are_shown_as_their_variable_takes_them():
    shown = {each.name: each.value for each in settings().shown()}
    assert (shown["sso_admin_groups"], shown["sso_viewer_groups"]) == ("it;ml", None)


def test_the_login_page_offers_it_only_where_it_can_work():
    assert "/sso/login" in login_page(has_admin=True, has_sso=True)
    assert "/sso/login" not in login_page(has_admin=False, has_sso=True)
    assert "/sso/login" not in login_page(has_admin=True)
