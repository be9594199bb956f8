"""What an operator does on a machine of their own: name publishers, and make jobs of tasks.

The fleet key and publishers' keys are in ``publishers`` beside what ``login`` keeps. None of them
is ever sent anywhere.
"""

from __future__ import annotations

import argparse
import base64
import importlib.util
import json
import math
import sys
import tempfile
import time
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from cryptography.hazmat.primitives.asymmetric import ec

from hetertrain.config import read_text, read_toml
from hetertrain.core.rules.eligibility import RULES_MAX
from hetertrain.errors import (
    ControlError,
    CredentialError,
    SettingsError,
    TaskError,
    install_advice,
)
from hetertrain.identity.security import load_or_make_key, read_key
from hetertrain.logs.signal_task import dbc_files_in
from hetertrain.ota.hub_files import check_no_token
from hetertrain.ota.package_outline import FORMAT_NEED, OLDER_BYTES_MAX
from hetertrain.ota.packages import (
    check_publishers,
    digest_of,
    files_of,
    import_root,
    locate,
    name_publishers,
    public_bytes,
    unpack_archive,
    write_package,
)
from hetertrain.ota.packages import sign_release as signed_release
from hetertrain.ota.rehearsal import Rehearsal, fetch_hub_files, rehearse
from hetertrain.ota.release import Manifest, portable_watch
from hetertrain.ota.task_bases import is_signal_task
from hetertrain.ota.task_imports import needed_libraries
from hetertrain.ota.task_process import INITIAL_MODEL
from hetertrain.storage.files import sha256_of, write_whole
from hetertrain.systems import MACOS, require_linux, system_name
from hetertrain.task import Node
from hetertrain.task.private import origin_of
from hetertrain.text import printable, suggestion
from hetertrain.url_paths import url_path
from hetertrain_cloud.control.db.json_values import TOO_DEEP, first_unfit
from hetertrain_cloud.operator.login import login_file
from hetertrain_cloud.operator.scaling import scaling_parameters
from hetertrain_cloud.operator.summaries import latest_figures

POLL_SECONDS = 1.0
EXPORT_SECONDS_MAX = 1800.0
"""An export takes ten minutes at most, but others may come first."""
CODE_SECONDS = 120.0
CHANGE_DEFAULTS = dict.fromkeys(("task", "sample", "publisher", "initial_model")) | {
    "new_model": False,
    "unset": (),
}
"""For callers of ``change_job`` that give only the arguments of earlier versions."""
Signer = tuple[str, ec.EllipticCurvePrivateKey, bytes]
"""A publisher's name and key, and the frame of the list that names it."""


@dataclass(frozen=True, slots=True)
class Keys:
    """The keys of one machine."""

    folder: Path

    @classmethod
    def here(cls) -> Keys:
        """Return those of this machine."""
        return cls(login_file().parent / "publishers")

    @property
    def fleet_key(self) -> str:
        """The fleet key's fingerprint; empty: there is none here."""
        path = self.folder / "fleet.key"
        return digest_of(public_bytes(read_key(path))) if path.exists() else ""

    @property
    def names(self) -> list[str]:
        """The publishers of the fleet."""
        return sorted(self._listed()[1])

    def _listed(self) -> tuple[int, dict[str, bytes]]:
        path = self.folder / "publishers.frame"
        if not path.exists():
            return 0, {}
        found = check_publishers(path.read_bytes(), self.fleet_key)
        return found.number, dict(found.keys)

    def add(self, name: str) -> None:
        """Make a publisher's key, and name it in a new list."""
        if name == "fleet":
            raise SettingsError("the name fleet is taken by the fleet key: use another one")
        number, keys = self._listed()
        own = load_or_make_key(self.folder / f"{name}.key")
        self._write(number + 1, keys | {name: public_bytes(own)})

    def remove(self, name: str) -> None:
        """Leave a publisher out of the next list.

        Raises:
            CredentialError: there is none of this name.
        """
        number, keys = self._listed()
        if keys.pop(name, None) is None:
            raise CredentialError(f"there is no publisher {name}")
        self._write(number + 1, keys)

    def _write(self, number: int, keys: dict[str, bytes]) -> None:
        fleet_key = load_or_make_key(self.folder / "fleet.key")
        write_whole(self.folder / "publishers.frame", (name_publishers(number, keys, fleet_key),))

    def signer(self, name: str | None) -> Signer:
        """Return a publisher who can sign here; None: the only one.

        Raises:
            CredentialError: there is none, or there are several.
        """
        mine = [each for each in self.names if (self.folder / f"{each}.key").exists()]
        chosen = name or (mine[0] if len(mine) == 1 else None)
        if chosen is None or chosen not in mine:
            known = ", ".join(mine) or "none: hetertrain publisher create NAME"
            raise CredentialError(f"choose the signer with --publisher; available: {known}")
        publishers = (self.folder / "publishers.frame").read_bytes()
        return chosen, read_key(self.folder / f"{chosen}.key"), publishers


@dataclass(frozen=True, slots=True)
class Prepared:
    """A task that is ready for a job."""

    task: str
    package_file: Path
    initial_model: Path
    metrics: tuple[str, ...] | None = None
    """As in ``Rehearsed``."""
    suits_older_agents: bool = True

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
    exports: bool = True,
    hub_files: bool = False,
) -> Iterator[Prepared]:
    """Make a package of a task, after a rehearsal in a sandbox like a vehicle's. ``sample``: data
    as a vehicle has it. ``warm_start``: the weights to begin with. ``exports``: rehearse the export
    too. ``hub_files``: add what the task loads from hubs. The initial model of a private job
    records how suitable the model is.

    Raises:
        CredentialError: nobody can sign it.
        PlatformError: this system is neither Linux nor macOS.
        SettingsError: PyTorch is not installed.
        TaskError: it does not work; the message says why.
    """
    require_linux("--task", MACOS)
    if importlib.util.find_spec("torch") is None:
        raise SettingsError(
            f"--task builds the model here, which needs torch: {install_advice('vehicle')}"
        )
    source, module, class_name = locate(reference)
    files, signer = files_of(source), Keys.here().signer(publisher)
    libraries = needed_libraries(files, module, class_name)
    _check_folder(source, module, files, sample)
    with tempfile.TemporaryDirectory(prefix="hetertrain-package-") as folder:
        code, scratch = Path(folder) / "code", Path(folder) / "scratch"
        package = Path(folder) / "package"
        plan = Rehearsal(
            task=f"{module}:{class_name}",
            code=code,
            scratch=scratch,
            parameters=parameters,
            node=None if sample is None else Node(id="sample", data_directory=sample),
            warm_start=warm_start,
            exports=exports,
            is_own_code=True,
        )
        fetched = _hub_files(plan, source, files) if hub_files else {}
        write_package(package, files | fetched, libraries, signer)
        unpack_archive(package, code)
        if is_private:
            plan = replace(plan, private_origin=origin_of(sha256_of(package), parameters))
        _warn_without_sandbox()
        found = rehearse(plan)
        sys.stderr.writelines(f"warning: {printable(text)}\n" for text in found.warnings)
        declares = found.trains and is_signal_task(found.task, package)
        if declares:
            _warn_of_dbc_files(source)
        # Released scripts send tasks whose export fails.
        if found.failure and found.trains and sample is None and not declares:
            sys.stderr.write(f"warning: no release will work: {printable(found.failure)}\n")
        elif found.failure:
            way_out = ". To train it although it cannot be released, give --skip-export"
            raise TaskError(found.failure + way_out * found.trains)
        if not exports:
            sys.stderr.write("warning: the export was not checked, so a release may fail\n")
        suits_older = not fetched and package.stat().st_size <= OLDER_BYTES_MAX
        yield Prepared(found.task, package, scratch / INITIAL_MODEL, found.metrics, suits_older)


def _warn_without_sandbox() -> None:
    if sys.platform != "linux":
        sys.stderr.write(
            f"warning: on {system_name()} the task is rehearsed without a sandbox. On a vehicle, "
            "it has no network, and reads only its package and its data\n"
        )


def _warn_of_dbc_files(source: Path) -> None:
    """A DBC file may be confidential, so it is sent only as part of a folder."""
    if source.is_file() and (found := dbc_files_in(source.parent)):
        sys.stderr.write(
            f"warning: {printable(found[0].name)} is not sent with {source.name}: give its folder "
            "as --task, unless vehicles with CAN logs have it in their data directory\n"
        )


def _check_folder(
    source: Path, module: str, files: Mapping[str, Path], sample: Path | None
) -> None:
    """Refuse a folder that would send its sample to the fleet, or that vehicles cannot import."""
    is_plain = source.is_dir() and not (source / "__init__.py").exists()
    if is_plain and not module.isidentifier():
        raise TaskError(f"{source} is imported as a package: name it with letters, digits and _")
    if (
        source.is_dir()
        and sample
        and any(p.is_relative_to(sample.resolve()) for p in files.values())
    ):
        text = f"{source} is sent whole, with the sample {sample}: move the data out of it"
        if is_plain:
            raise TaskError(f"{text}, or give its task.py as --task")
        sys.stderr.write(f"warning: {text}\n")  # Released scripts may send such packages.


def _hub_files(plan: Rehearsal, source: Path, files: Mapping[str, Path]) -> dict[str, Path]:
    """Download a task's hub files, and list them before they are signed."""
    check_no_token(files.values())
    scratch = plan.scratch.with_name("fetching")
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


def _read_options(file: Path) -> Any:
    # Too slow to import for --help.
    from hetertrain_cloud.control.training.job_specification import JobSpecification

    try:
        is_json = file.suffix.lower() == ".json"
        options = json.loads(read_text(file, "the job")) if is_json else read_toml(file, "the job")
        if unfit := first_unfit(options):
            raise ValueError(f"{printable('.'.join(unfit[0]))}: {unfit[1]}")
        json.dumps(options, allow_nan=False)  # TOML has dates; no option takes them.
    except (ValueError, TypeError) as error:
        raise SettingsError(f"cannot read the job {file}: {error}") from error
    except RecursionError:
        raise SettingsError(f"cannot read the job {file}: {TOO_DEEP}") from None
    if not isinstance(options, dict) or not isinstance(options.get("parameters", {}), dict):
        raise SettingsError(f"the job {file} and its parameters must be tables of keys and values")
    known = JobSpecification.model_fields
    for name in sorted(options.keys() - known.keys()):
        hint = suggestion(name, known) or f"; the top-level keys are {', '.join(known)}"
        raise SettingsError(f"unknown key {printable(name)} in {file}{hint}")
    return options


def _specification(a: argparse.Namespace) -> Any:
    """Return the options of a file, with what the command line says."""
    found = {} if a.file is None else _read_options(a.file)
    given = {name: _plain(text) for name, text in a.parameters.items()}
    if unfit := first_unfit(given, ("parameters",)):
        raise SettingsError(f"--set {printable(unfit[0][1])}: {unfit[1]}")
    found["parameters"] = found.get("parameters", {}) | given
    if bounds := getattr(a, "bounds", None):
        found["headline_bounds"] = bounds
    if getattr(a, "new_run", False):
        found["new_run"] = True
    return found | ({} if a.priority is None else {"priority": a.priority})


def _plain(text: str) -> bool | int | float | str:
    """Return the number or truth value that a text is, else the text."""
    with suppress(ValueError, RecursionError):
        if isinstance(found := json.loads(text), bool | int | float):
            return found
    return text


def create_job(client: Any, a: argparse.Namespace) -> Any:
    """Create a job from a file of options and the command line, with the code of its task."""
    specification = _specification(a)
    starts_privately = a.start and specification.get("privacy") is not None
    if starts_privately and specification.get("record") is not None:
        raise SettingsError(
            "a private job would spend its budget on vehicles that have recorded nothing yet. "
            "Leave out --start: vehicles record from now on. When they have driven enough, run "
            f"hetertrain job start {a.name}"
        )
    _add_code(client, a, specification)
    job = client.post("/jobs", {"name": a.name, "specification": specification})
    sys.stderr.writelines(f"warning: {printable(text)}\n" for text in job.get("model_warnings", ()))
    if starts_privately and job.get("record") and job["wanted"] != "running":
        raise SettingsError(
            f"{a.name} was created but not started: a private job would spend its budget on "
            "vehicles that have recorded nothing yet. If they have logs, or when they have driven "
            f"enough, run hetertrain job start {a.name}"
        )
    return client.post(url_path("jobs", a.name, "start")) if a.start else job


def _add_code(client: Any, a: argparse.Namespace, specification: Any) -> None:
    """Check and upload the task and the initial model of the command line, and name them in a
    specification.
    """
    given, source = specification["parameters"], getattr(a, "scaling", None)
    given |= scaling_parameters(source, given, client)
    if a.initial_model is not None and not a.initial_model.is_file():
        raise SettingsError(f"there is no initial model {a.initial_model}")
    exports = not getattr(a, "skip_export", False)
    if not exports and a.task is None:
        raise SettingsError("--skip-export has no effect without --task")
    hub_files = getattr(a, "hub_files", False)
    if hub_files and a.task is None:
        raise SettingsError("--hub-files has no effect without --task")
    if a.initial_model is not None and a.task is None:
        _check_initial_model(a.initial_model, has_task=bool(specification.get("task")))
        specification["initial_model"] = client.upload(a.initial_model)
    if a.task is not None:
        is_private = specification.get("privacy") is not None
        with prepare(
            a.task,
            a.publisher,
            a.sample,
            given,
            a.initial_model,
            is_private=is_private,
            exports=exports,
            hub_files=hub_files,
        ) as made:
            _set_format_need(specification, is_needed=not made.suits_older_agents)
            if is_private:
                _check_private_metric(specification, made.metrics)
            _check_release_metrics(specification, made.metrics, is_private=is_private)
            specification |= {
                "task": made.task,
                "package": client.upload(made.package_file),
                "initial_model": client.upload(made.initial_model),
            }
        specification.setdefault("evaluate_on_nodes", specification.get("privacy") is None)


def _set_format_need(specification: Any, *, is_needed: bool) -> None:
    """Have older agents decline a package that they could not use, before they download it."""
    needs = specification.get("needs", [])
    if isinstance(needs, list) and is_needed != (FORMAT_NEED in needs):
        if is_needed and len(needs) >= RULES_MAX:
            raise SettingsError(f"this package adds {FORMAT_NEED!r} to needs: leave out one rule")
        specification["needs"] = [n for n in needs if n != FORMAT_NEED] + [FORMAT_NEED] * is_needed


def _check_initial_model(file: Path, *, has_task: bool) -> None:
    """Refuse a file that no job could begin with. Only a task can tell whether weights fit it."""
    from safetensors import SafetensorError, safe_open

    from hetertrain.arrays import load_initial

    try:
        with safe_open(file, framework="numpy") as opened:
            is_empty = not opened.keys()
    except (OSError, SafetensorError) as error:
        raise SettingsError(
            f"the initial model {file} is not a safetensors file: {error}"
        ) from error
    if is_empty:
        raise SettingsError(f"the initial model {file} has no tensors")
    if not has_task:
        load_initial(file)


def _check_private_metric(specification: Any, metrics: tuple[str, ...] | None) -> None:
    """Refuse a metric that the sample lacks: vehicles would report that only after training."""
    name, privacy = specification.get("headline_metric"), specification["privacy"]
    if not isinstance(privacy, dict) or privacy.get("evaluation_share") == 0:
        return
    if not metrics:
        why = "give --sample to check" if metrics is None else "the sample does not show"
        sys.stderr.write(f"warning: {why} that evaluate returns the job's headline metric\n")
    elif name is not None and name not in metrics:
        raise TaskError(f"headline_metric is {name!r}, but evaluate returns {', '.join(metrics)}")


def _check_release_metrics(
    specification: Any, metrics: tuple[str, ...] | None, *, is_private: bool
) -> None:
    """Say before training that no version could be released."""
    wanted = specification.get("release_metrics")
    if not wanted or not isinstance(wanted, list):
        return
    if metrics and (lacking := [name for name in wanted if name not in metrics]):
        raise TaskError(
            f"release_metrics has {lacking[0]!r}, but evaluate returns {', '.join(metrics)}"
        )
    if is_private:
        sys.stderr.write(
            "warning: a private job's release has only its headline metric, as a mean over "
            "vehicles: release_metrics can name no other\n"
        )


def change_job(client: Any, a: argparse.Namespace) -> Any:
    """Change the options and the code that are given, and say when each takes effect; all others
    stay. With other code, wait until the job's model has it.
    """
    a = argparse.Namespace(**CHANGE_DEFAULTS | vars(a))
    given, known = _specification(a), client.get(url_path("jobs", a.name))
    before = known["specification"]
    wanted = before | given | {"parameters": before["parameters"] | given["parameters"]}
    for name in a.unset:
        if wanted["parameters"].pop(name, None) is None:
            raise SettingsError(f"{a.name} sets no parameter {printable(name)}")
    if a.task is None and (a.sample or a.publisher or (a.initial_model and before.get("package"))):
        raise SettingsError("give --task too: the job's code is packed and checked with the others")
    if a.new_model or a.initial_model is not None:
        if before.get("privacy") is None:
            wanted["generation"] = before.get("generation", 0) + 1
        elif known["version"] is not None:
            raise SettingsError("a private job's plan is bound to its model: create another job")
    if a.task is not None and not before.get("package") and "evaluate_on_nodes" not in given:
        del wanted["evaluate_on_nodes"]  # The cloud runs no packaged task: as for a new job.
    if FORMAT_NEED in before.get("needs", ()):
        _set_format_need(wanted, is_needed=True)  # A file's rules replace only the user's own.
    _add_code(client, a, wanted)
    # Checking code takes a while, in which others may have changed other options.
    changed = {name: value for name, value in wanted.items() if before.get(name) != value}
    before = client.get(url_path("jobs", a.name))["specification"]
    job = client.change("PUT", url_path("jobs", a.name), before | changed)
    sys.stderr.writelines(f"warning: {printable(text)}\n" for text in job.get("model_warnings", ()))
    sys.stderr.writelines(f"{line}\n" for line in _effects(before, job))
    return _wait_for_code(client, job)


def _wait_for_code(client: Any, job: Any) -> Any:
    """Return a job once its model has its present code, or as it is after ``CODE_SECONDS``."""
    give_up_at = time.monotonic() + CODE_SECONDS
    while job["waiting_for"]["code"] == "code_changing" and time.monotonic() < give_up_at:
        time.sleep(POLL_SECONDS)
        job = client.get(url_path("jobs", job["name"]))
    if job["waiting_for"]["code"] == "code_failed":
        raise TaskError(printable(job["waiting_for"]["text"]))
    return job


def _effects(before: Mapping[str, Any], job: Mapping[str, Any]) -> Iterator[str]:
    """Say when the options take effect in which a job differs from the specification before."""
    from hetertrain_cloud.control.training.job_specification import JobSpecification
    from hetertrain_cloud.option_kinds import Applies, names_of

    after, runs = job["specification"], job["wanted"] == "running" and job["state"] != "completed"
    for applies in Applies:
        names = [n for n in names_of(JobSpecification, applies) if before.get(n) != after.get(n)]
        waits = applies == Applies.RESTART and not runs
        text = "A change takes effect when you start the job." if waits else applies.text
        if names:
            yield f"{', '.join(names)}: {text}"


def create_release(client: Any, a: argparse.Namespace) -> Any:
    """Create a release, wait until it is exported, and sign it."""
    body = {
        "job": a.job,
        "version": None if a.version == "best" else int(a.version),
        "labels": {key.removeprefix("label:"): value for key, value in a.labels.items()},
        "share": a.share,
        "watch": a.watch,
        "reports": a.reports,
        "vehicles": a.vehicles,
        "worst": a.worst,
    }
    # An older cloud refuses fields that it does not know.
    body |= {flag: True for flag in ("without_metrics", "eligible_only") if getattr(a, flag, False)}
    if (margin := getattr(a, "if_better", None)) is not None:
        body["if_better"] = margin
    keys = Keys.here().signer(a.publisher)  # Before anything is made that nobody here can sign.
    give_up_at = time.monotonic() + (a.wait_seconds or 0.0)
    if a.wait_seconds is not None:
        _wait_for_end(client, a.job, a.wait_seconds)
    release = _create_when_evaluated(client, body, give_up_at)
    sys.stderr.write(f"{release['name']}: version {release['version']} is being exported …\n")
    said = _warn_of(release)
    give_up_at = time.monotonic() + EXPORT_SECONDS_MAX
    while release["state"] == "exporting":
        if time.monotonic() > give_up_at:
            raise TaskError(
                f"{release['name']} is still being exported. Sign it later: "
                f"hetertrain release sign {release['name']}"
            )
        time.sleep(POLL_SECONDS)
        release = client.get(url_path("releases", release["name"]))
    if release["state"] == "failed":
        raise TaskError(f"{release['name']} cannot be exported: {release['reason']}")
    _warn_of(release, said)  # Only the export shows the task's input.
    asked = {name: body[name] for name in ("job", "version", "watch", "reports")}
    asked["watch"] = a.watch and portable_watch(a.watch)  # As the cloud writes it for vehicles.
    return _sign(client, release, keys, asked)


def _create_when_evaluated(client: Any, body: Mapping[str, Any], give_up_at: float) -> Any:
    """Create a release, once the private evaluation that picks its version has ended."""
    said = ""
    while True:
        try:
            return client.post("/releases", body)
        except ControlError as error:
            if error.problem != "evaluation_open" or time.monotonic() >= give_up_at:
                raise
            if str(error) != said:
                sys.stderr.write(f"{printable(said := str(error))}\n")
        time.sleep(POLL_SECONDS)


def _wait_for_end(client: Any, name: str, seconds: float) -> None:
    """Return when a job has completed or was stopped; meanwhile say how it is getting on."""
    from hetertrain_cloud.option_kinds import Section, declarations
    from hetertrain_cloud.options import JobOptions

    if not 0 <= seconds < math.inf:
        raise SettingsError(f"--wait-seconds must be 0 or more, not {seconds:g}")
    declared = declarations(JobOptions).items()
    ends = [n for n, each in declared if each.section == Section.END and each.jobs != "private"]
    give_up_at, said = time.monotonic() + seconds, ""
    while True:
        job = client.get(url_path("jobs", name))
        if job["state"] == "completed" or job["state"] == job["wanted"] == "stopped":
            return
        if not any(map(job["specification"].get, (*ends, "privacy"))):  # A private job always ends.
            raise SettingsError(
                f"{name} has neither {' nor '.join(ends)}, so it does not end: leave out "
                "--wait-seconds to release its best version so far"
            )
        figures = latest_figures(job) or "not evaluated yet"
        status = f"{name} is {job['state']}, {job['nodes_online']} online: {figures}"
        news = printable("; warning: ".join((status, *job.get("warnings", ()))))
        if time.monotonic() >= give_up_at:
            text = f"after {seconds:g} s, {news}; nothing was released. See hetertrain job status"
            raise ControlError("job_not_ended", f"{text} {name}")
        if news != said:
            sys.stderr.write(f"{news}\n")
        said = news
        time.sleep(POLL_SECONDS)


def sign_release(client: Any, a: argparse.Namespace) -> Any:
    """Sign a release that somebody else has created."""
    release = client.get(url_path("releases", a.name))
    asked = {name: release[name] for name in ("job", "version", "watch")}
    _warn_of(release)
    return _sign(client, release, Keys.here().signer(a.publisher), asked)


def _warn_of(release: Any, said: Collection[str] = ()) -> list[str]:
    """Print and return what a publisher should know before signing, unless it was ``said``."""
    warnings = (release["origin"].get("caveat"), *release.get("warnings", ()))
    new = [each for each in warnings if each and each not in said]
    sys.stderr.writelines(f"warning: {printable(each)}\n" for each in new)
    return new


def _sign(client: Any, release: Any, keys: Signer, asked: Mapping[str, Any]) -> Any:
    """Sign the manifest that the cloud has made, if it is what was ``asked`` for."""
    manifest = Manifest.model_validate_json(release["manifest"])
    for name, value in asked.items():
        if value is not None and getattr(manifest, name) != value:
            raise CredentialError(f"not signed: the manifest's {name} differs from the request")
    signed = signed_release(release["manifest"].encode(), *keys)
    body = {
        "publisher": signed.publisher,
        "publishers": base64.b64encode(signed.publishers).decode(),
        "signature": base64.b64encode(signed.signature).decode(),
    }
    return client.ask("PUT", url_path("releases", release["name"], "signature"), body=body).json()


def add_fleet_key(made: dict[str, Any]) -> dict[str, Any]:
    """Let a claim say whose publishers its nodes may trust, if there is a fleet key here."""
    fleet_key = Keys.here().fleet_key
    return made | ({"secret": f"{made['secret']}.{fleet_key}"} if fleet_key else {})


def add_publisher(parser: argparse.ArgumentParser) -> None:
    """Add the argument that names a publisher."""
    parser.add_argument("name", help="the publisher's name")


def run_create(arguments: argparse.Namespace) -> int:
    """Make a publisher."""
    keys = Keys.here()
    keys.add(arguments.name)
    sys.stderr.write(
        f"{arguments.name} may publish; keep {keys.folder} safe, and a copy of it elsewhere\n"
        "vehicles that enrol from now on, with claims that are created here, know the fleet key\n"
        "the fleet key's fingerprint, which is no secret:\n"
    )
    sys.stdout.write(f"{keys.fleet_key}\n")
    return 0


def run_revoke(arguments: argparse.Namespace) -> int:
    """Take the right to publish from somebody."""
    Keys.here().remove(arguments.name)
    sys.stderr.write("vehicles learn of this with the next package that somebody else publishes\n")
    return 0


def run_list(_arguments: argparse.Namespace) -> int:
    """List the publishers."""
    sys.stdout.write("".join(f"{name}\n" for name in Keys.here().names))
    return 0
