"""Makes a signed package of a task on an operator's machine, after a rehearsal."""

import importlib.util
import json
import sys
import tempfile
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from hetertrain._cli.progress import working
from hetertrain._sandbox.dry_run import (
    DryRun,
    DryRunResult,
    check_without_gpu,
    fetch_hub_files,
    run_dry,
)
from hetertrain._sandbox.task_process import INITIAL_MODEL
from hetertrain._task import Node
from hetertrain._task.conversion import Conversion
from hetertrain._task.private import origin_of
from hetertrain_cloud.operator.jobs.requirements import REQUIREMENTS, declared_libraries
from hetertrain_cloud.operator.releases.publishers import Keys
from hetertrain_core.base.acceptance import Finding, refusal_text, sort_out
from hetertrain_core.base.errors import FindingsError, SettingsError, TaskError, install_advice
from hetertrain_core.base.folders import DEFAULTS_SUFFIX
from hetertrain_core.base.systems import MACOS, require_linux, system_name
from hetertrain_core.base.text import printable
from hetertrain_core.evaluation.names import Direction
from hetertrain_core.releases.files.compression import compressed_sizes
from hetertrain_core.releases.packages.package_outline import Libraries
from hetertrain_core.releases.packages.packages import (
    files_of,
    import_root,
    locate,
    unpack_archive,
    write_package,
)
from hetertrain_core.releases.packages.task_imports import (
    export_libraries,
    needed_libraries,
)
from hetertrain_core.storage.files import sha256_of


@dataclass(frozen=True, slots=True)
class Prepared:
    """A task that is ready for a job."""

    task: str
    package_file: Path
    initial_model: Path
    metrics: tuple[str, ...] | None = None
    """As in ``DryRunResult``."""
    download_bytes: int = 0
    """About what the package costs a vehicle, compressed."""
    conversion: Conversion | None = None
    """How the initial model came from an older one."""

    @property
    def package(self) -> bytes:
        """The whole package, read into memory."""
        return self.package_file.read_bytes()


@contextmanager
def prepare(
    reference: str,
    publisher: str | None,
    sample: Path | None,
    parameters: Mapping[str, Any],
    warm_start: Path | None = None,
    *,
    is_private: bool = False,
    needs_gpu: bool = False,
    exports: bool = True,
    hub_files: bool = False,
    from_cloud: Collection[str] = (),
    headline: tuple[str | None, Direction | None] | None = (None, None),
    accept: Collection[str] = (),
) -> Iterator[Prepared]:
    """Make a package of a task, after a rehearsal in a sandbox like a vehicle's. ``sample``: data
    as a vehicle has it. ``warm_start``: the weights to begin with. ``exports``: rehearse the export
    too. ``hub_files``: add what the task loads from hubs. The initial model of a private job
    records how suitable the model is. ``from_cloud`` names the parameters that the cloud supplied.
    ``headline`` is as in ``DryRun``. ``accept`` has the codes of errors that stop nothing. Unless
    the job ``needs_gpu``, the task must also work without one.

    Raises:
        CredentialError: nobody can sign it.
        FindingsError: the dry run has proven that the task is wrong.
        PlatformError: this system is neither Linux nor macOS.
        PrivateFileError: the package would have a secret, or a part's state.
        SettingsError: PyTorch is not installed.
        TaskError: it does not work; the message says why.
    """
    require_linux("--task", MACOS)
    if importlib.util.find_spec("torch") is None:
        raise SettingsError(
            f"--task builds the model here, which needs torch: {install_advice('vehicle')}"
        )
    source, module, class_name = locate(reference)
    files, signer = files_of(source, module), Keys.here().signer(publisher)
    imported = {
        "libraries": needed_libraries(files, module, class_name),
        "for_export": export_libraries(files, module, class_name) if exports else (),
    }
    libraries, unchecked = declared_libraries(source)
    libraries = libraries.model_copy(update=imported)
    sys.stderr.writelines(f"warning: {printable(text)}\n" for text in unchecked)
    _check_name(source, module)
    with tempfile.TemporaryDirectory(prefix="hetertrain-package-") as folder:
        code, scratch = Path(folder) / "code", Path(folder) / "scratch"
        package = Path(folder) / "package"
        files |= _requirements_file(source, libraries, Path(folder))
        node = Node(id="sample", data_directory=sample, device="auto")
        plan = DryRun(
            task=f"{module}:{class_name}",
            code=code,
            scratch=scratch,
            parameters=parameters,
            node=None if sample is None else node,
            warm_start=warm_start,
            repacks=True,
            headline=headline,
            exports=exports,
            is_own_code=True,
            source=source,
        )
        fetched = _hub_files(_without_texts(plan, from_cloud), source) if hub_files else {}

        def pack_and_dry_run(added: dict[str, Path]) -> DryRunResult:
            with working("Packing the task"):
                write_package(package, files | added, libraries, signer)
                unpack_archive(package, code)
            origin = origin_of(sha256_of(package), parameters)
            private_origin = origin if is_private else None
            with working("Starting dry run"):
                found = run_dry(replace(plan, origin=origin, private_origin=private_origin))
            if found.failure:
                raise TaskError(found.failure)
            return found

        _warn_without_sandbox()
        if (found := pack_and_dry_run(fetched)).shaping:
            found = pack_and_dry_run(fetched | _defaults_file(found, files, Path(folder)))
        if found.shaping:
            raise TaskError("parameters decide the tensors of a task that is not in the package")
        if found.conversion is not None:
            sys.stderr.writelines(f"{line}\n" for line in found.conversion.lines())
        findings = list(found.findings)
        if found.device != "cpu" and not needs_gpu:
            with working("Trying the task without the GPU"):
                findings += check_without_gpu(plan)
        _settle(findings, accept)
        if sample is None:
            sys.stderr.write("warning: without --sample, the task was not tried on any data\n")
        yield Prepared(
            found.task,
            package,
            scratch / INITIAL_MODEL,
            found.metrics,
            download_bytes=sum(compressed_sizes([package])),
            conversion=found.conversion,
        )


def _defaults_file(found: DryRunResult, files: Mapping[str, Path], folder: Path) -> dict[str, Path]:
    """Write the parameters that decide the tensors; return the file by its name in the package."""
    name = found.task.partition(":")[0].partition(".")[0] + DEFAULTS_SUFFIX
    earlier = json.loads(files[name].read_bytes()) if name in files else {}
    (folder / name).write_text(json.dumps(earlier | dict(found.shaping), sort_keys=True))
    listed = printable(", ".join(f"{key}={value}" for key, value in found.shaping.items()))
    sys.stderr.write(f"The package fixes the parameters that decide its tensors: {listed}\n")
    return {name: folder / name}


def _settle(findings: Iterable[Finding], accept: Collection[str]) -> None:
    """Print the warnings, and raise a ``FindingsError`` for the errors that are not accepted."""
    errors, warnings = sort_out(findings, accept)
    sys.stderr.writelines(f"warning: {printable(text)}\n" for text in warnings)
    if errors:
        raise FindingsError(refusal_text(errors))


def _warn_without_sandbox() -> None:
    if sys.platform != "linux":
        sys.stderr.write(
            f"warning: on {system_name()} the dry run has no sandbox. On a vehicle, the task has "
            "no network, and reads only its package and its data\n"
        )


def _check_name(source: Path, module: str) -> None:
    """Refuse a task that vehicles cannot import."""
    if (top := module.partition(".")[0]) in sys.stdlib_module_names:
        raise TaskError(f"vehicles refuse a task named after Python's module {top}: rename it")
    is_plain = source.is_dir() and not (source / "__init__.py").exists()
    if is_plain and not module.isidentifier():
        raise TaskError(f"{source} is imported as a package: name it with letters, digits and _")


def _requirements_file(source: Path, libraries: Libraries, folder: Path) -> dict[str, Path]:
    """Write the checked requirements; return the file by its name in the package. The task's own
    file is not sent, because its URLs and index options may have passwords.
    """
    if not (own := source / REQUIREMENTS).is_file():
        return {}
    (folder / REQUIREMENTS).write_text("".join(f"{n}\n" for n in libraries.requirements), "utf-8")
    return {own.relative_to(import_root(source)).as_posix(): folder / REQUIREMENTS}


def _without_texts(plan: DryRun, from_cloud: Collection[str]) -> DryRun:
    """Leave out the cloud's text parameters, which could name any hub's files for signing."""
    texts = [name for name in from_cloud if isinstance(plan.parameters.get(name), str)]
    if texts:
        sys.stderr.write(
            f"warning: hub files are fetched without the job's {printable(', '.join(texts))}. If "
            "these parameters choose the files, repeat them with --set\n"
        )
    return replace(plan, parameters={n: v for n, v in plan.parameters.items() if n not in texts})


def _hub_files(plan: DryRun, source: Path) -> dict[str, Path]:
    """Download a task's hub files, and list them before they are signed."""
    scratch = plan.scratch.with_name("fetching")
    with working("Fetching hub files"):
        fetched = fetch_hub_files(replace(plan, code=import_root(source), scratch=scratch))
    for name, path in fetched.items():
        if (size_bytes := path.stat().st_size) and "/refs/" not in name:
            sys.stderr.write(f"hub file: {printable(name.split('/', 2)[2])}, {size_bytes:,} B\n")
    if not fetched:
        sys.stderr.write("warning: --hub-files found no file from a hub's default cache\n")
    if plan.node is None:
        sys.stderr.write(
            "warning: without --sample, hub files that only training or evaluation loads, such as "
            "a tokenizer, are not packed\n"
        )
    return fetched
