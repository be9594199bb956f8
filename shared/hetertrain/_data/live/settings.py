"""The owner's settings for live signals, and how a running agent publishes its own."""

import json
from collections.abc import Iterable, Mapping
from contextlib import ExitStack, suppress
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any, ClassVar, TextIO
from urllib.parse import urlsplit

from pydantic import Field

from hetertrain_core.base.config import Settings

PUBLISHED = ".signals.json"
"""The agent's ``SignalSettings`` in the folder of releases, which every application can read."""


class SignalSettings(Settings):
    """Where a vehicle's signals come from, and who may use them."""

    section: ClassVar[str] = "vehicle"
    is_partial: ClassVar[bool] = True

    signals: str | None = Field(
        None,
        description="where the vehicle's signals come from: file:PATH, mqtt://HOST:PORT/PREFIX, "
        "kuksa://HOST:PORT, can://INTERFACE/CHANNEL, or can:PATH to replay a log",
    )
    signals_dbc_file: str | None = Field(
        None, description="DBC file that describes the CAN bus's signals"
    )
    signals_ca_file: str | None = Field(
        None, description="PEM file of the signal source's CA; turns TLS on"
    )
    signals_token_file: str | None = Field(
        None, description="file with the access token for a KUKSA databroker"
    )
    signals_seconds_max: float | None = Field(
        None,
        gt=0,
        description="a signal that is not refreshed for this long becomes unknown; unset: on CAN "
        "after 2.5 s or 2.5 cycle times, and with other sources never",
    )
    record_signals: tuple[str, ...] = Field(
        (),
        description="signals that jobs may record and train on, as patterns with * and ?; repeat "
        "the flag for each pattern; none: nothing is recorded",
    )
    predict_signals: tuple[str, ...] | None = Field(
        None,
        description="signals that released models may run on, as patterns with * and ?; unset: "
        "those of record_signals, or none with key_holder_fingerprint and share_verdicts",
    )

    @property
    def has_can_bus(self) -> bool:
        """Whether the signals come from a CAN bus, or from a log of one."""
        return (self.signals or "").startswith("can:")

    @property
    def is_replay(self) -> bool:
        """Whether the source is a replayed log."""
        return self.has_can_bus and not urlsplit(self.signals).netloc

    @property
    def allowed_for_models(self) -> tuple[str, ...]:
        """The patterns of the signals that released models may run on."""
        return self.record_signals if self.predict_signals is None else self.predict_signals

    def unlisted(self, signals: Iterable[str]) -> list[str]:
        """Return those of some signals that may not be recorded."""
        return _unmatched(signals, self.record_signals)

    def forbidden_for_models(self, signals: Iterable[str]) -> list[str]:
        """Return those of some signals that released models may not run on."""
        return _unmatched(signals, self.allowed_for_models)

    def for_applications(self) -> dict[str, Any]:
        """Return the fields of this class, with paths that are valid in any working directory."""
        values = {name: getattr(self, name) for name in SignalSettings.model_fields}
        for name, value in values.items():
            if value and name.endswith("_file"):
                values[name] = str(Path(value).absolute())
        if (parts := urlsplit(self.signals or "")).path and not parts.netloc:
            values["signals"] = f"{parts.scheme}:{Path(parts.path).absolute()}"
        return values | {"predict_signals": self.allowed_for_models}


def _unmatched(signals: Iterable[str], patterns: tuple[str, ...]) -> list[str]:
    return [name for name in signals if not any(fnmatchcase(name, each) for each in patterns)]


def publish(path: Path, values: Mapping[str, Any], mode: int = 0o600) -> TextIO:
    """Write settings for ``published``, and return the open file; raises ``OSError``.

    The settings count while the file is open: its lock ends with the process, however that ends.
    """
    import fcntl  # Windows lacks it, and must be able to import this module.

    path.parent.mkdir(exist_ok=True)
    temporary = path.with_suffix(".tmp")
    with ExitStack() as on_failure:
        file = on_failure.enter_context(temporary.open("w", encoding="utf-8"))
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        json.dump(values, file, default=str)
        file.flush()
        temporary.chmod(mode)
        temporary.replace(path)
        on_failure.pop_all()
    return file


def published(path: Path) -> dict[str, Any] | None:
    """Return the settings that a running agent has published at ``path``, or else None."""
    import fcntl  # Windows lacks it, and must be able to import this module.

    with suppress(OSError, ValueError), path.open(encoding="utf-8") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return dict(json.load(file))
    return None
