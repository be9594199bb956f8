"""A PostgreSQL of our own: a real server, on a socket in a temporary folder."""

from __future__ import annotations

import os
import pwd
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import psycopg
from psycopg.conninfo import make_conninfo
from sqlalchemy import text

from hetertrain_cloud.control.db.database import Database
from tests.support.programs import as_root, leave_out, need
from tests.support.waiting import WAIT_SECONDS, wait_until

SOCKET = ".s.PGSQL.5432"


def _initdb() -> str:
    return shutil.which("initdb") or leave_out("PostgreSQL", as_root("script/postgres"))


class Postgres:
    """One server, as user ``postgres`` where we are root, which it refuses to run as."""

    _empty_cluster = b""
    """An archive of what ``initdb`` wrote for the first server. Later servers unpack it."""

    def __init__(self, primary: Postgres | None = None) -> None:
        """Make an empty cluster, or a streaming standby of ``primary``."""
        programs = sorted(Path("/usr/lib/postgresql").glob("*/bin"))
        self._programs = programs[-1] if programs else Path(_initdb()).parent
        self._user = "postgres" if os.geteuid() == 0 else None
        # Not in pytest's folder, which each run of pytest closes to all other users.
        self._folder = tempfile.TemporaryDirectory(prefix="hetertrain-postgres-")
        self.directory = directory = Path(self._folder.name)
        if self._user:
            owner = pwd.getpwnam(self._user)
            os.chown(directory, owner.pw_uid, owner.pw_gid)
        own = ("--no-sync", "-U", "hetertrain", "-D", str(directory / "data"))
        if primary is not None:
            self._run("pg_basebackup", "-h", str(primary.directory), "-R", "-c", "fast", *own)
        elif Postgres._empty_cluster:
            unpack = ["tar", "-xpC", directory]
            subprocess.run(unpack, input=Postgres._empty_cluster, check=True, timeout=WAIT_SECONDS)
        else:
            self._run("initdb", "--encoding=UTF8", "--locale=C.UTF-8", "-A", "trust", *own)
            pack = ["tar", "-cC", directory, "data"]
            Postgres._empty_cluster = subprocess.check_output(pack, timeout=WAIT_SECONDS)
        self._start()

    def _start(self) -> None:
        directory = self.directory
        options = f"-c listen_addresses='' -k {directory} -c fsync=off"
        self._run("pg_ctl", "-D", str(directory / "data"), "-w", "-o", options, "start")

    def database(self, name: str) -> str:
        """Make an empty database; return its address."""
        self._run("createdb", "-h", str(self.directory), "-U", "hetertrain", name)
        return self._address(name)

    def migrated_database(self, name: str) -> str:
        """Make a database with the control plane's empty tables; return its address."""
        if not self.sql("SELECT 1 FROM pg_database WHERE datname = 'migrated'"):
            with closing(Database(self.database("migrated"))) as template:
                template.migrate()
        self.sql(f'CREATE DATABASE "{name}" TEMPLATE migrated')
        return self._address(name)

    def _address(self, name: str) -> str:
        return f"postgresql+psycopg://hetertrain@/{name}?host={self.directory}"

    def sql(self, statement: str) -> list[tuple[Any, ...]]:
        """Run one statement as the superuser; return its rows."""
        own = {"host": str(self.directory), "user": "hetertrain", "dbname": "postgres"}
        with psycopg.connect(make_conninfo(**own), autocommit=True) as connection:
            cursor = connection.execute(statement)
            return cursor.fetchall() if cursor.description else []

    def switch_over(self, standby: Postgres) -> None:
        """Stop, promote ``standby``, and return as its standby."""
        data = self.directory / "data"
        self._run("pg_ctl", "-D", str(data), "-m", "fast", "-w", "stop")
        standby.sql("SELECT pg_promote()")
        (data / "standby.signal").touch()
        with (data / "postgresql.auto.conf").open("a") as file:
            file.write(f"primary_conninfo = 'host={standby.directory} user=hetertrain'\n")
        self._start()

    def stop(self) -> None:
        """End the server."""
        self._run("pg_ctl", "-D", str(self.directory / "data"), "-m", "immediate", "-w", "stop")
        self._folder.cleanup()

    def _run(self, program: str, *arguments: str) -> None:
        subprocess.run(
            [self._programs / program, *arguments],
            user=self._user,
            cwd=self.directory,
            stdout=subprocess.DEVNULL,
            check=True,
            timeout=WAIT_SECONDS,
        )


class Address:
    """A name for a server, like a DNS record: changing it affects only new connections."""

    def __init__(self, server: Postgres) -> None:
        self.directory = Path(tempfile.mkdtemp(dir=server.directory))
        self.directory.chmod(0o755)
        self.point_at(server)

    def point_at(self, server: Postgres) -> None:
        """Let new connections reach ``server``."""
        (self.directory / "next").symlink_to(server.directory / SOCKET)
        (self.directory / "next").replace(self.directory / SOCKET)


@contextmanager
def pooler(server: Postgres, address: Address) -> Iterator[Path]:
    """Run PgBouncer in transaction mode before ``address``; yield the folder of its socket."""
    program = need("pgbouncer", "script/postgres")
    directory = Path(tempfile.mkdtemp(dir=server.directory))
    if server._user:
        shutil.chown(directory, server._user)
    # In turn, so that each transaction meets another server connection than the one before.
    (directory / "pgbouncer.ini").write_text(
        f"[databases]\n* = host={address.directory} user=hetertrain\n[pgbouncer]\n"
        f"unix_socket_dir = {directory}\nlisten_port = 5432\nauth_type = any\n"
        "pool_mode = transaction\nserver_round_robin = 1\nserver_login_retry = 1\n"
    )
    with subprocess.Popen(
        [program, "--quiet", "pgbouncer.ini"], user=server._user, cwd=directory
    ) as process:
        try:
            wait_until((directory / SOCKET).exists, "PgBouncer's socket")
            yield directory
        finally:
            process.kill()


def num_waiting(database: Database) -> int:
    """Count who waits for a lock."""
    waiting = "SELECT count(*) FROM pg_stat_activity WHERE wait_event_type = 'Lock'"
    with database.read() as transaction:
        return int(transaction.scalar(text(waiting)) or 0)
