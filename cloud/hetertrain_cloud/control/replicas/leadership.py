"""Which control plane does the upkeep, as the API and the upkeep itself see it.

``Leadership`` is that of the only control plane of an SQLite database. On PostgreSQL,
``leader.election.Election`` takes its place.
"""

import secrets
import socket
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from datetime import datetime

from hetertrain import __version__
from hetertrain_core.base.errors import TransportError
from hetertrain_core.identity.security import utc_now


class NotLeaderError(TransportError):
    """What only the leader may do was not done, because this replica does not lead any more."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RunningReplica:
    """One control plane that runs."""

    name: str
    version: str
    started_at: datetime
    is_leader: bool


class Leadership:
    """Leads from its start to its end; any thread may use it."""

    def __init__(self) -> None:
        self.name = f"{socket.gethostname()[:56]}-{secrets.token_hex(3)}"
        """Of this process: a restart gets another one."""
        self.started_at = utc_now()

    @property
    def term(self) -> int | None:
        """A number that grows with each new leader; None: this replica does not lead."""
        return 1

    @property
    def vacant_since(self) -> datetime | None:
        """Since when nobody leads, if that is longer than a failover takes."""
        return None

    def members(self) -> tuple[RunningReplica, ...]:
        """Return the control planes that run, by name."""
        own = RunningReplica(
            name=self.name, version=__version__, started_at=self.started_at, is_leader=True
        )
        return (own,)

    def check(self) -> None:
        """Insist on leading, just before something leaves for the broker.

        Raises:
            NotLeaderError: this replica does not lead.
        """

    def fenced(self, term: int) -> AbstractContextManager[None]:
        """Let this thread's writes to the database raise ``NotLeaderError`` after ``term``."""
        del term
        return nullcontext()

    def note_progress(self) -> None:
        """Say that the upkeep, which is the calling thread, does not hang."""

    def start(self) -> None:
        """Join the other control planes, and stand for election.

        Raises:
            CredentialError: they have another authority.
        """

    def stop(self) -> None:
        """Resign, and leave."""
