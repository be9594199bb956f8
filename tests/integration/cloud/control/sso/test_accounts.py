"""Who a single sign-on user is, and what they may do beside local users."""

from contextlib import closing

import pytest
from sqlalchemy import delete

from hetertrain_cloud.control.access.users import ROLES
from hetertrain_cloud.control.db.tables import LoginSession, Token, User
from hetertrain_cloud.control.upkeep.release_files import export_next
from tests.support.cloud.control import PASSWORD, code
from tests.support.cloud.releases import PATH, client, create, sign, weights_only
from tests.support.cloud.sso import URL, Company, me, refusal
from tests.support.servers.oidc import IdentityProvider

__all__ = ["client", "weights_only"]
pytestmark = pytest.mark.slow


def patch(client, name, **body):
    body = {"own_password": PASSWORD} | body
    return client.patch(f"/api/v1/users/{name}", json=body, headers={"If-Match": "*"})


def test_groups_give_one_role_and_other_groups_give_nothing(company, provider):
    provider.set_account("kim", "Admins", "admins-2", "admin")
    assert "one of your groups" in refusal(company.attempt("kim"))
    assert company.listed("users", "name") == ["a-admin"]
    groups = ["staff"]
    for role in ("viewer", "operator", "releaser", "admin"):
        groups.append(f"{role}s")
        provider.set_account("kim", *groups)
        session = company.session("kim")
        assert set(me(session)["rights"]) == ROLES[role]
    provider.set_account("kim", "staff")
    refusal(company.attempt("kim"))
    assert me(session) is None


def test_groups_can_be_one_text_in_a_nested_claim(company, provider):
    company.configure(sso_groups_claim="realm_access.roles")
    provider.set_account("kim", "admins", realm_access={"roles": "viewers"})
    assert set(me(company.session("kim"))["rights"]) == ROLES["viewer"]


def test_an_identity_is_its_issuer_and_subject(company, provider, tmp_path):
    same = {"preferred_username": "a-admin", "email": "admin@example.org"}
    for subject, name in (("one", "a-admin.sso"), ("One", "a-admin-2.sso")):
        provider.set_account(subject, "viewers", **same)
        assert me(company.session(subject))["name"] == name
    provider.set_account("one", "viewers", preferred_username="renamed", email="new@example.org")
    first = company.session("one")
    assert me(first)["name"] == "a-admin.sso"
    with closing(IdentityProvider(tmp_path / "other", URL)) as other:
        other.set_account("one", "viewers", **same)
        moved = Company(company.bench, other)
        assert me(moved.session("one"))["name"] == "a-admin-3.sso"
        moved.recheck(15)
        assert len(other.requests(grant_type="refresh_token")) == 1, "only its own user's"
    assert me(first) is None


def test_any_name_at_the_provider_becomes_a_valid_name(company, provider):
    names = {"Zoë O'K@example.org": "zoe-o-k", "运维": "user", "../<b>": "b", "x" * 200: "x" * 48}
    for number, (given, stem) in enumerate(names.items()):
        provider.set_account(str(number), "viewers", preferred_username=given)
        assert me(company.session(str(number)))["name"] == f"{stem}.sso"


def test_the_audit_trail_ties_each_change_to_an_identity(company, provider):
    company.bench.claim(company.session("kim"))
    provider.set_account("kim", "viewers")
    company.recheck()
    provider.remove_account("kim")
    company.recheck()
    entries = company.admin.get("/api/v1/audit").json()["items"][4::-1]
    assert [(each["actor"], each["action"]) for each in entries] == [
        ("single sign-on", "user_created"),
        ("kim.sso", "logged_in"),
        ("kim.sso", "claim_created"),
        ("single sign-on", "user_changed"),
        ("single sign-on", "access_ended"),
    ]
    assert entries[0]["after"].items() >= {"issuer": provider.issuer, "subject": "kim"}.items()
    assert len(company.listed("audit?actor=single sign-on", "action")) == 3
    assert company.admin.get("/api/v1/audit/verification").json()["broken_at"] is None


@pytest.mark.usefixtures("client", "weights_only")
def test_a_second_approval_needs_another_subject_not_another_name(company, provider):
    company.bench.plane.needs_second_approval = True
    provider.set_account("kim", "releasers")
    creator, approval = company.session("kim"), f"{PATH}/fleet-1/approve"
    create(creator)
    export_next(company.bench.plane)
    sign(creator, "fleet-1")
    provider.set_account("kim", "releasers", preferred_username="somebody-else")
    assert code(company.token(company.session("kim")).post(approval)) == "same_person"
    provider.set_account("other", "releasers", preferred_username="kim")
    assert company.session("other").post(approval).json()["approved_by"] == "kim-2.sso"


def test_such_a_user_gets_no_password_or_role_here_but_can_be_deactivated(company):
    session = company.session("kim")
    for answer in (
        patch(company.admin, "kim.sso", password=PASSWORD),
        patch(company.admin, "kim.sso", role="admin"),
        session.put("/api/v1/me/password", json={"old": "", "new": PASSWORD}),
    ):
        assert code(answer) == "user_managed_by_provider"
    login = session.post("/api/v1/sessions", json={"name": "kim.sso", "password": ""})
    assert code(login) == "credential_invalid"
    assert patch(company.admin, "kim.sso", is_active=False).is_success
    assert me(session) is None
    assert "deactivated" in refusal(company.attempt("kim"))


def test_an_admin_changes_users_only_shortly_after_a_login_at_the_provider(company, provider):
    def demote(client, name="a-operator"):
        return patch(client, name, own_password="", role="viewer")

    provider.set_account("kim", "admins")
    company.bench.client("operator")
    old, recent = company.session("kim"), company.session("kim", again="1")
    assert code(demote(old)) == code(demote(company.token(recent))) == "sso_login_needed"
    assert demote(recent).is_success
    assert code(demote(recent, "a-admin")) == "last_admin"
    company.recheck(30)
    assert code(demote(recent)) == "sso_login_needed"
    assert "auth_time" in refusal(company.attempt("kim", again="1"))


def test_the_first_admin_is_a_local_one(company):
    with company.bench.plane.database.begin() as transaction:
        for table in (Token, LoginSession, User):
            transaction.execute(delete(table))
    assert "first local admin" in refusal(company.attempt("kim"))
