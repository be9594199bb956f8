"""The control plane opens the databases that earlier releases wrote, and no others."""

import json
from contextlib import closing
from datetime import UTC, datetime
from itertools import count

import psycopg
import pytest
from sqlalchemy import inspect
from sqlalchemy.exc import DBAPIError

from hetertrain_cloud.aggregator.job_folder import prepare_histories
from hetertrain_cloud.control.db.audit import verify
from hetertrain_cloud.control.db.database import Database
from hetertrain_core.base.errors import FormatError, StoreError
from tests.support.cloud.control import PASSWORD, control_plane
from tests.support.compat.old_fleet import query
from tests.support.compat.stored import OLDEST, RELEASES, dump, execute, is_killed, unpacked
from tests.support.servers.postgres import Postgres

NAMES = (f"db{number}" for number in count())
KEPT = {
    "nodes": ("name", "role", "state", "labels", "enrolled_at"),
    "claims": ("id", "labels", "uses", "expires_at"),
    "jobs": ("name", "wanted", "created_at"),
    "releases": ("name", "version", "created_at"),
    "users": ("name", "role"),
    "tokens": ("id", "scopes"),
    "audit": ("number", "at", "action", "digest"),
    "jobs/fleet/versions": ("version", "digest", "sync", "at"),
}


@pytest.fixture(scope="module")
def server():
    server = Postgres()
    yield server
    server.stop()


@pytest.fixture(params=["sqlite", pytest.param("postgresql", marks=pytest.mark.slow)])
def kind(request):
    return request.param


@pytest.fixture
def address(kind, request, tmp_path):
    """Returns the address of a release's database, or of an empty one."""

    def make(commit=None):
        if commit:
            unpacked(commit, tmp_path)
        if kind == "sqlite":
            return f"sqlite:///{tmp_path}/{'control' if commit else 'empty'}.db"
        url = request.getfixturevalue("server").database(next(NAMES))
        url = url.replace("postgresql+psycopg", "postgres")
        if commit:
            with psycopg.connect(url) as connection:
                connection.execute((tmp_path / "postgresql.sql").read_text())
        return url

    return make


def schema(database):
    found = inspect(database.engine)
    kinds = (found.get_columns, found.get_indexes, found.get_foreign_keys)
    return {
        table: [found.get_pk_constraint(table), *(sorted(map(repr, of(table))) for of in kinds)]
        for table in found.get_table_names()
    }


def migrate(url):
    with closing(Database(url)) as database:
        database.migrate()
        return schema(database)


@pytest.mark.parametrize("commit", RELEASES)
def test_a_migrated_schema_equals_a_fresh_one(commit, address):
    url = address(commit)

    assert migrate(url) == migrate(address())
    with (
        closing(Database(url)) as database,
        pytest.raises(DBAPIError, match="append-only"),
        database.engine.begin() as connection,
    ):
        connection.exec_driver_sql("DELETE FROM audit_entry")


@pytest.mark.parametrize("commit", RELEASES)
def test_the_api_answers_what_the_release_did(commit, kind, address, tmp_path, monkeypatch):
    monkeypatch.setenv("PGTZ", "Europe/Berlin")
    url = address(commit)
    old = json.loads((tmp_path / f"{kind}.json").read_text())
    prepare_histories(tmp_path / "jobs")
    with control_plane(tmp_path, url) as bench:
        bench.clock.at = datetime.fromtimestamp(old["at"], UTC)
        client = bench.client(None)
        client.headers["Authorization"] = f"Bearer {old['token']}"
        for name in KEPT.keys() & old.keys():
            keys, rows = KEPT[name], client.get(f"/api/v1/{name}?limit=200").json()["items"]
            for row in old[name]:
                assert [row[key] for key in keys] in [[each[key] for key in keys] for each in rows]
        assert client.get("/api/v1/jobs/fleet").json()["specification"]["outliers"] == "suspend"
        if old["promoted"] is not None:
            for path in (
                "metrics",
                f"versions/{old['promoted']}",
                f"versions/{old['promoted']}/model",
            ):
                assert client.get(f"/api/v1/jobs/fleet/{path}").is_success, path
        assert client.post("/api/v1/jobs/fleet/stop").is_success
        # A vehicle keeps the fifth part, the fleet key's fingerprint, to itself.
        claim = ".".join(old["claim"].split(".")[:4])
        enrolment = {"claim": claim, "request": bench.request("car-4")}
        assert client.post("/api/v1/enrolments", json=enrolment).is_success
        login = {"name": "anna", "password": PASSWORD}
        assert bench.client(None).post("/api/v1/sessions", json=login).is_success
        with bench.plane.database.read() as transaction:
            assert verify(transaction).broken_at is None


@pytest.mark.slow
def test_a_killed_migration_leaves_the_database_as_it_was(tmp_path):
    path = unpacked(OLDEST, tmp_path) / "control.db"
    before, events = dump(path), query(path, "SELECT text FROM node_event")
    for step in (1, 3, 5):
        assert is_killed(Database(f"sqlite:///{path}").migrate, step)
        assert dump(path) == before

    migrate(f"sqlite:///{path}")
    assert query(path, "SELECT text FROM node_event") == events != []


@pytest.mark.parametrize("revision", ["0999", "0001"])
def test_an_unknown_revision_is_refused_by_name(revision, address):
    with closing(Database(address(OLDEST))) as database:
        with database.engine.begin() as connection:
            connection.exec_driver_sql(f"UPDATE alembic_version SET version_num = '{revision}'")
        before = schema(database)

        with pytest.raises(FormatError, match=f"revision {revision}"):
            database.migrate()
        assert schema(database) == before


def test_another_programs_database_is_refused(tmp_path):
    execute(tmp_path / "other.db", "CREATE TABLE job (salary)")
    (tmp_path / "text.db").write_text("no database" * 100)

    for name in ("other.db", "text.db"):
        with pytest.raises(StoreError, match=name):
            migrate(f"sqlite:///{tmp_path / name}")


@pytest.mark.parametrize(
    "start", ["", "mysql://", "oops://", "postgresql+oops://", "postgresql+asyncpg://", "sqlite://"]
)
@pytest.mark.parametrize("port", ["5432", "port"])
def test_a_wrong_address_is_a_typed_error_without_the_password(start, port):
    with pytest.raises(StoreError, match="address is wrong") as caught:
        Database(f"{start}anna:secret@localhost:{port}/fleet")
    assert "secret" not in str(caught.value)


@pytest.mark.slow
def test_a_password_may_be_given_beside_the_address():
    with closing(Database("postgresql://cloud@localhost/fleet", "secret")) as database:
        assert database.url.password == "secret"
