"""What the supervisor's processes run. Each imports only its own part: an aggregator does not load
the web server and the console.
"""

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from importlib import import_module
from multiprocessing.connection import Connection
from pathlib import Path
from typing import TYPE_CHECKING, Any

from hetertrain_core.base.errors import HetertrainError
from hetertrain_core.base.logging import capture_libraries, configure, get_logger
from hetertrain_core.base.startup import large_imports
from hetertrain_core.link.service import end_with_parent

if TYPE_CHECKING:
    from hetertrain_cloud.control.settings import CloudSettings
    from hetertrain_cloud.schemas.job_specification import JobSpecification


def run_control(settings: CloudSettings) -> None:
    """Run the control plane."""
    with large_imports():
        from hetertrain_cloud.server import service

    service.run_control(settings)


def run_aggregator(settings: dict[str, Any]) -> str:
    """Run a job's aggregator; return why the job is complete, if it is. With a shared store,
    ``cloud`` among the settings has the supervisor's. ``examined`` has those and the specification
    of a private job whose task does not run in the aggregator. Unless it ``trains``, it only
    carries the job's models over to new code, and writes the final model. ``opens_at`` is as for
    ``AggregatorService``.
    """
    cloud, fence = settings.pop("cloud", None), None
    with large_imports():
        from hetertrain_cloud.aggregator.service import AggregatorService, AggregatorSettings

        if settings.get("task") is not None:
            import_module("torch")
        if cloud is not None:
            from hetertrain_cloud.cluster.fence import open_fence

            fence = partial(open_fence, cloud)

    trains, opens_at = settings.pop("trains", True), settings.pop("opens_at", 0.0)
    examined, frozen = settings.pop("examined", None), None
    if examined is not None:
        frozen = frozen_tensors(settings["job"], settings["initial_model"], *examined)
    service = AggregatorService(AggregatorSettings(**settings), fence, frozen, opens_at)
    if trains:
        service.run()
    else:
        service.close()
    return service.outcome


def frozen_tensors(
    name: str, initial: Path, cloud: CloudSettings, job: JobSpecification
) -> tuple[str, ...]:
    """Name what a private job's task does not train.

    Raises:
        StoreError: its package cannot be fetched now; the supervisor tries again.
    """
    from hetertrain_cloud.control.jobs.suitability import examine_job
    from hetertrain_cloud.control.stored_package import StoredPackage

    def package() -> StoredPackage | None:
        if job.package is None:
            return None
        file = None
        if cloud.store_url is not None:
            from hetertrain_cloud.control.bucket.objects import CONTROL, BucketStore
            from hetertrain_cloud.control.bucket.opening import open_objects

            objects = open_objects(cloud, cloud.open_database())
            assert objects is not None, "there is a store"
            file = BucketStore(objects, CONTROL).fetch(job.package)
        return StoredPackage(
            file or cloud.files_directory / job.package, cloud.allow_older_landlock
        )

    found = examine_job(job, initial, package)
    for text in (*found.obstacles, *found.warnings):
        get_logger(job=name).warning("model_unsuitable", reason=text)
    return found.frozen


def run_files(settings: CloudSettings) -> None:
    """Run the file server."""
    from hetertrain_cloud.aggregator.file_service import FileService
    from hetertrain_cloud.control.broker.access import AGGREGATOR

    own = settings.model_copy(update=settings.credential(AGGREGATOR))
    if settings.store_url is None:
        FileService(own, settings.files_directory).run()
    else:
        from hetertrain_cloud.cluster.file_service import SharedFileService

        SharedFileService(own).run()


def run_child(
    target: Callable[[Any], str | None], argument: object, report: Connection, log: dict[str, Any]
) -> None:
    """Run one child, and report why it ends. ``log`` has the supervisor's ``logging.options``."""
    configure(**log)
    capture_libraries()
    end_with_parent()
    try:
        _tell(report, target(argument) or "")
    except HetertrainError as error:
        _tell(report, f"{error.code}: {error}")
        raise SystemExit(error.exit_code) from error
    except Exception as error:  # Else Python prints a traceback in no format.
        get_logger().exception("process_crashed")
        raise SystemExit(1) from error


def _tell(report: Connection, reason: str) -> None:
    with suppress(ConnectionError):  # The supervisor was killed, which is why this child ends.
        report.send_bytes(reason.encode()[:4096])
