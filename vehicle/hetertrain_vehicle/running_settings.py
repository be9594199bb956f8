"""Lets other processes see the settings of the running agent, which may come from its flags."""

from contextlib import ExitStack

from hetertrain._data.live.settings import PUBLISHED, publish, published
from hetertrain._inference.released import FOLDER
from hetertrain_core.base.logging import Logger
from hetertrain_core.link.service import BrokerSettings
from hetertrain_core.storage.modes import make_open_folder
from hetertrain_vehicle.settings import VehicleSettings

FILE = "running.json"
_SHOWN = VehicleSettings.model_fields.keys() - BrokerSettings.model_fields.keys() | {"job"}
"""All but the connection and its credentials."""


def publish_settings(settings: VehicleSettings, log: Logger) -> ExitStack:
    """Publish the owner's settings until the result is closed. The caller owns the state folder."""
    files, releases = ExitStack(), settings.directory / FOLDER
    values = settings.model_dump(include=_SHOWN, exclude_unset=True) | settings.for_applications()
    for name in ("privacy_directory", "privacy_witness_file"):
        if values.get(name):
            values[name] = values[name].absolute()
    try:
        files.enter_context(publish(settings.directory / FILE, values))
        if settings.signals is not None or releases.exists():
            make_open_folder(releases)
            files.enter_context(publish(releases / PUBLISHED, settings.for_applications(), 0o644))
    except OSError as error:
        log.warning("settings_not_published", error=str(error))
    return files


def running_settings(given: VehicleSettings) -> VehicleSettings | None:
    """Return the settings of the agent that runs in the ``given`` state folder, if one does."""
    if (values := published(given.directory / FILE)) is None:
        return None
    connection = {name: getattr(given, name) for name in given.model_fields_set - _SHOWN}
    return VehicleSettings(**connection, **{name: values[name] for name in values.keys() & _SHOWN})
