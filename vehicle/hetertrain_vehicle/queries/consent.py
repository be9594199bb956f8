"""What the owner's settings let a query read. The cloud sees a refusal, so nothing here looks
at the vehicle's data.
"""

from collections.abc import Sequence
from fnmatch import fnmatchcase
from typing import Any

from hetertrain_core.base.text import printable
from hetertrain_core.privacy.statistics import Definition, recording_job, why_unanswerable
from hetertrain_vehicle.queries import reading
from hetertrain_vehicle.settings import VehicleSettings


def refusal(settings: VehicleSettings, file: str, columns: Sequence[str]) -> str:
    """Return why a question about these columns is refused; empty: it may be answered."""
    if recording_job(file) is None:
        if not settings.statistics_files:
            return "its owner lists no statistics_files"
        return reading.refusal(file, settings.statistics_files, settings.statistics_dbc)
    if reason := why_unanswerable(file) or reading.why_no_tables():
        return reason
    reasons = (why_withheld(settings, name) for name in columns)
    return next(filter(None, reasons), "")


def why_withheld(settings: VehicleSettings, signal: str) -> str:
    """Return why a recorded signal may not be read; empty: it may."""
    if not any(fnmatchcase(signal, each) for each in settings.statistics_signals):
        return f"its owner does not list {printable(signal)} in statistics_signals"
    if settings.unlisted([signal]):
        return f"its owner does not allow {printable(signal)} to be recorded"
    return ""


def request(settings: VehicleSettings, definition: Definition) -> dict[str, Any]:
    """Return what ``reading.answer_request`` takes, for a question that is not refused."""
    directory = settings.directory / "data"
    if recording_job(definition.file) is not None:
        directory = settings.recordings_directory
    return {
        "directory": str(directory),
        "patterns": settings.statistics_files,
        "dbc": list(map(str, settings.statistics_dbc)),
        "definition": definition.model_dump(),
        "seconds": settings.statistics_seconds,
    }
