"""Tells the doctor which broker the running agent uses.

The settings file cannot say that. The agent may have flags, roam between cells, follow the list of
shards, or have followed a broker that moved.
"""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import TextIO

from hetertrain._data.live.settings import publish, published
from hetertrain_core.base.errors import CredentialError
from hetertrain_core.base.logging import Logger, silent_logger
from hetertrain_core.transport.endpoint import Endpoint
from hetertrain_vehicle.link.listed_shards import ListedShards
from hetertrain_vehicle.settings import VehicleSettings

FILE = "broker.json"
_ADDRESS = ("host", "port", "websocket_path", "ca_pem")
"""These fields of an endpoint are published. They contain no credential."""


class UsedBroker:
    """Publishes the agent's cell and broker until ``close``. The agent's thread owns it."""

    def __init__(self, settings: VehicleSettings, log: Logger) -> None:
        self._path, self._log = settings.directory / FILE, log
        self._shown: dict[str, object] = {}
        self._file: TextIO | None = None

    def show(self, cell: str, endpoint: Endpoint) -> None:
        """Publish a cell and its broker, if either has changed."""
        values = {"cell": cell} | {name: getattr(endpoint, name) for name in _ADDRESS}
        if values == self._shown:
            return
        self.close()  # If the next write fails, no address is better than the previous one.
        self._shown = values
        try:
            self._file = publish(self._path, values)
        except OSError as error:
            self._log.warning("settings_not_published", error=str(error))

    def close(self) -> None:
        """Withdraw what was published."""
        if self._file is not None:
            self._file.close()


def used_broker(settings: VehicleSettings) -> tuple[str, Callable[[], Endpoint]]:
    """Return the vehicle's cell, and a function that describes the cell's broker.

    They are those of the running agent, or else those with which an agent would start. A broker
    that ``settings`` name explicitly takes precedence, so that the owner can test another one.

    Raises:
        SettingsError: settings do not go together.
    """
    cell, running = settings.state().cell, published(settings.directory / FILE)
    if running is not None and not settings.names_broker:
        address = {name: running[name] for name in _ADDRESS}
        if settings.cells or "cell" not in settings.model_fields_set:
            cell = running["cell"]
        return cell, lambda: replace(settings.configured_endpoint(settings.node), **address)
    # A credential that cannot be read is the finding of another check.
    with suppress(CredentialError):
        if settings.follows_shard_list:
            roaming = ListedShards(settings, lambda _do: None, silent_logger()).roaming
            if roaming.address is not None:
                return roaming.cell, partial(settings.shard_endpoint, roaming.address)
    return cell, partial(settings.endpoint_in, cell)
