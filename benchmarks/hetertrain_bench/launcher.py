"""Starts a real ``hetertrain cloud`` on loopback for a benchmark, and logs in as its admin."""

from __future__ import annotations

import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import psutil

from hetertrain_bench.harness import running
from hetertrain_cloud.control.access.pki.authority import CERTIFICATE_FILE
from hetertrain_cloud.control.settings import CloudSettings
from hetertrain_cloud.server.service import BOOTSTRAP_FILE
from hetertrain_core.base.errors import HetertrainError
from hetertrain_core.identity.control import ControlClient
from hetertrain_lab.demo.console_demo import ADMIN, free_port, is_open
from hetertrain_lab.demo.monitor import await_condition

START_SECONDS_MAX = 180.0
ANSWER_SECONDS = 300.0


@dataclass(frozen=True, slots=True)
class Launched:
    """A cloud that serves its API."""

    supervisor: int
    """The id of its first process."""
    client: ControlClient
    """Logged in as the admin."""
    login: dict[str, str]
    """The admin's name and password."""


def cloud_settings(directory: Path, broker: str) -> CloudSettings:
    """Return the defaults with this kind of ``broker``, free ports, and state in ``directory``."""
    return CloudSettings.model_validate(
        {
            "state_directory": directory.resolve() / "cloud",
            "broker": broker,
            "broker_port": free_port(),
            "listen_port": free_port(),
        }
    )


def url_of(settings: CloudSettings) -> str:
    """Return the address of such a cloud's control plane."""
    return f"https://127.0.0.1:{settings.listen_port}"


@contextmanager
def launch(directory: Path, settings: CloudSettings) -> Iterator[Launched]:
    """Run a cloud for the time of a ``with`` block; it logs JSON to ``cloud.log`` in ``directory``.

    Raises:
        HetertrainError: it did not start; the message has the last line of its log.
    """
    given = settings.model_dump(exclude_unset=True)
    with running(directory, "cloud", "--log-json", **given) as supervisor:

        def is_serving() -> bool:
            # A cloud that has ended stays a zombie until it is waited for.
            if psutil.Process(supervisor).status() == psutil.STATUS_ZOMBIE:
                said = (directory / "cloud.log").read_text("utf-8").strip().rpartition("\n")[2]
                raise HetertrainError(f"the cloud did not start: {said}")
            return is_open(settings.listen_port)

        await_condition(is_serving, START_SECONDS_MAX, "the control plane")
        pem = (settings.authority / CERTIFICATE_FILE).read_text("ascii")
        with ControlClient(
            url_of(settings), authority_pem=pem, timeout_seconds=ANSWER_SECONDS
        ) as client:
            token = (settings.directory / BOOTSTRAP_FILE).read_text("ascii").strip()
            login = {"name": ADMIN, "password": secrets.token_urlsafe(12)}
            client.post("/bootstrap", login | {"token": token})
            client.post("/sessions", login)
            yield Launched(supervisor, client, login)


@contextmanager
def secured_cloud(directory: Path) -> Iterator[tuple[ControlClient, int]]:
    """Run a cloud with its managed Mosquitto; yield an admin's client and the broker's port.

    Raises:
        HetertrainError: it did not start, as without Mosquitto.
    """
    settings = cloud_settings(directory, "managed")
    with launch(directory, settings) as cloud:
        yield cloud.client, settings.broker_port
