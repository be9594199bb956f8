"""The dry run of ``hetertrain try``. It raises nothing, so that the trial can still measure a
task that is not ready to be sent. It also runs on machines without a sandbox.
"""

import io
import logging
import sys
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, redirect_stdout
from dataclasses import replace
from pathlib import Path
from typing import Any
from warnings import catch_warnings

from hetertrain._sandbox.dry_run import (
    DryRun,
    DryRunResult,
    fetch_hub_files,
    run_dry,
    run_dry_here,
)
from hetertrain._sandbox.sandbox import weaknesses
from hetertrain._sandbox.unpacked_files import UNLISTED
from hetertrain._task import Node
from hetertrain_cloud.operator.jobs.requirements import declared_libraries
from hetertrain_core.base.acceptance import Finding, suspicion
from hetertrain_core.base.errors import PrivateFileError, TaskError
from hetertrain_core.base.text import printable
from hetertrain_core.releases.packages.hub_files import FLAG
from hetertrain_core.releases.packages.packages import (
    files_of,
    import_root,
    locate,
    unpack_archive,
    write_archive,
)
from hetertrain_lab.trial.process_state import IN_MEMORY
from hetertrain_vehicle.dry_run.stages import run_stages

REFUSED = "job create would refuse this task"
HUB_FILES = suspicion(
    "hub_files", f"the task loads files from a hub: give {FLAG} and --sample to job create"
)


def library_findings(reference: str) -> list[Finding]:
    """Check a task's libraries before it is imported, which would fail less clearly."""
    try:
        source = Path(reference.partition(":")[0])
        unchecked = declared_libraries(source.resolve())[1] if source.exists() else []
    except (OSError, TaskError) as error:
        return _announced([Finding("dry_run_failed", f"{REFUSED}: {error}")])
    return _announced([suspicion("library_unchecked", text) for text in unchecked])


def dry_run_findings(
    reference: str,
    parameters: Mapping[str, Any],
    node: Node,
    *,
    exports: bool = True,
    original: Path | None = None,
) -> list[Finding]:
    """Rehearse a task with one vehicle's data, as ``job create --sample`` does; return what that
    would say. If it cannot train in the sandbox, it is rehearsed without. The sandbox follows no
    link, so it reads the ``original`` folder if the node's has links to one. A class that exists
    only in this process is rehearsed here.
    """
    with tempfile.TemporaryDirectory(prefix="hetertrain-rehearsal-") as name:
        folder, findings = Path(name), []
        plain = DryRun(
            task=reference,
            code=None,
            scratch=folder / "plain",
            parameters=parameters,
            node=node,
            exports=exports,
            is_own_code=True,
        )
        is_here = reference.startswith(f"{IN_MEMORY}:")
        if not is_here and (weak := weaknesses(allow_older_landlock=True)):
            text = f"the dry run did not use a vehicle's sandbox ({weak[0]})"
            findings.append(suspicion("sandbox_unavailable", text))
        if is_here:
            with exporter_silenced():
                found = run_dry_here(plain, run_stages)
        elif (found := _in_sandbox(plain, folder, original)).failure:
            sys.stderr.write("Dry run: retrying without the sandbox\n")
            if not (outside := run_dry(plain)).failure:
                # A task that finds its own data may find a vehicle's, or be installed there.
                is_proven = found.is_certain and (node.data_directory or found.lacks_file)
                why = ", which works only outside a sandbox" * (not found.lacks_file)
                refusal = Finding("dry_run_failed", f"{REFUSED}{why}: {found.failure}")
                findings.append(refusal.proven_if(is_proven))
                findings += (each for each in found.findings if each.code == UNLISTED)
                found = outside
    if found.failure:
        refusal = Finding("dry_run_failed", f"{REFUSED}: {found.failure}")
        findings.append(refusal.proven_if(found.is_certain))
    # The trial hears the readers itself, on all vehicles.
    return _announced(findings + [e for e in found.findings if not e.code.startswith("data_")])


def _announced(findings: list[Finding]) -> list[Finding]:
    """Print findings at once. The report repeats them, but takes minutes."""
    sys.stderr.writelines(f"{each.severity}: {printable(str(each))}\n" for each in findings)
    return findings


@contextmanager
def exporter_silenced() -> Iterator[None]:
    """Hide what the exporter prints about its own internals, as a separate process would."""
    level = logging.root.manager.disable
    logging.disable(max(level, logging.WARNING))
    try:
        with redirect_stdout(io.StringIO()), catch_warnings(action="ignore"):
            yield
    finally:
        logging.disable(level)


def _in_sandbox(plan: DryRun, folder: Path, original: Path | None) -> DryRunResult:
    if original is not None and plan.node is not None:
        plan = replace(plan, node=replace(plan.node, data_directory=original))
    try:
        found = _packaged(plan, folder, {})
        source, module, class_name = locate(plan.task)
        outside = replace(plan, task=f"{module}:{class_name}", code=import_root(source))
        if FLAG in found.failure and (fetched := fetch_hub_files(replace(outside, source=source))):
            found = _packaged(plan, folder / "with-hub-files", fetched)
            found = replace(found, findings=(HUB_FILES, *found.findings))
    except (OSError, TaskError) as error:
        return DryRunResult(failure=str(error), lacks_file=isinstance(error, PrivateFileError))
    return found


def _packaged(plan: DryRun, folder: Path, hub_files: dict[str, Path]) -> DryRunResult:
    source, module, class_name = locate(plan.task)
    with tempfile.NamedTemporaryFile(delete_on_close=False) as file:
        write_archive(file, files_of(source, module) | hub_files)
        file.close()
        unpack_archive(Path(file.name), folder / "code")
    task = f"{module}:{class_name}"
    return run_dry(
        replace(plan, task=task, code=folder / "code", scratch=folder / "scratch", source=source)
    )
