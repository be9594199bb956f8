"""Finds the owner's source and consent for an application."""

from pathlib import Path

from hetertrain._data.live.settings import PUBLISHED, SignalSettings, published
from hetertrain_core.base.config import load
from hetertrain_core.base.errors import SettingsError


class OwnerSettings:
    """Follows the settings of the running agent, and otherwise those of file and environment.

    The last agent's settings stay in force until the file changes, so that an agent's restart does
    not interrupt the application. ``signals`` and ``dbc`` replace the source, never the consent.
    """

    def __init__(
        self, releases: Path, config: Path | None, signals: str | None, dbc: Path | str | None
    ) -> None:
        """Raises ``SettingsError`` if the settings file is unreadable or wrong."""
        self._published, self._config = releases / PUBLISHED, config
        given = {"signals": signals, "signals_dbc_file": dbc}
        self._replaced = {name: str(value) for name, value in given.items() if value is not None}
        self._in_force = self._of_file = load(SignalSettings, {}, config).settings
        self.is_rehearsal = bool(self._replaced)
        """Whether the application has replaced the source, so that its errors must not count."""

    def current(self) -> SignalSettings:
        """Return the settings that apply now."""
        if (values := published(self._published)) is not None:
            known = values.keys() & SignalSettings.model_fields  # A later agent may have more.
            self._in_force = SignalSettings(**{name: values[name] for name in known})
        else:
            try:
                of_file = load(SignalSettings, {}, self._config).settings
            except SettingsError:  # A file that was damaged or deleted allows nothing.
                of_file = SignalSettings()
            if of_file != self._of_file:
                self._in_force = self._of_file = of_file
        return self._in_force.model_copy(update=self._replaced)
