"""Whether an agent works privately. It decides before its first heartbeat."""

from hetertrain_core.base.logging import Logger
from hetertrain_core.protocol.private import PRIVATE_NEED
from hetertrain_vehicle.releases.assignment import JobChoice
from hetertrain_vehicle.settings import VehicleSettings

MARK = "private"
"""A file in the folder of a job that the settings name, once that is known to be private."""


def works_privately(settings: VehicleSettings, choice: JobChoice | None) -> bool:
    """Decide by the owner's pin, else by the assignment, else by the aggregator's last word."""
    if settings.plain_refusal:
        return True
    if choice is not None:
        return choice.job is not None and PRIVATE_NEED in choice.job.needs
    return (settings.job_directory / MARK).exists()


def note_privacy(settings: VehicleSettings, log: Logger, *, is_private: bool) -> None:
    """Remember the aggregator's word for the next start."""
    log.info("job_is_private" if is_private else "job_is_plain", job=settings.job)
    path = settings.job_directory / MARK
    try:
        if is_private:
            path.touch()
        else:
            path.unlink(missing_ok=True)
    except OSError as error:
        log.warning("job_kind_not_kept", error=str(error))
