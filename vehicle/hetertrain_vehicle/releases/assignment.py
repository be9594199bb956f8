"""Which job an assigned vehicle works on: the most important of those that the control plane wants
it for, unless its owner or the machine is against it.

What the control plane said last is kept on the disk. So a vehicle goes on with its job after a
start without a link, and takes no old order that is sent again.
"""

import json
import math
import operator
import re
import shutil
import sys
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from fnmatch import fnmatch
from importlib.metadata import PackageNotFoundError, version
from importlib.util import find_spec
from pathlib import Path

from hetertrain._sandbox.sandbox import folder_bytes, kernel_refusal, weaknesses
from hetertrain_core.base import hardware
from hetertrain_core.base.errors import HetertrainError
from hetertrain_core.base.folders import is_task_folder
from hetertrain_core.base.logging import Logger, silent_logger
from hetertrain_core.base.reasons import Code, Coded, Refusal, opted_out, recoded
from hetertrain_core.base.text import without_middle
from hetertrain_core.protocol.messages import Assignment, WantedJob
from hetertrain_core.protocol.private import PRIVATE_FACT, PRIVATE_NEED
from hetertrain_core.protocol.rules.eligibility import (
    Value,
    first_unmet,
    parse_rules,
    version_number,
)
from hetertrain_core.releases.files.downloads import is_file_name
from hetertrain_core.releases.packages.package_outline import (
    FORMAT,
    FORMAT_FACT,
    Libraries,
    read_outline,
)
from hetertrain_core.storage.files import sha256_of
from hetertrain_core.storage.store import FILE as STORE_FILE
from hetertrain_vehicle.releases.installed_package import InstalledPackage
from hetertrain_vehicle.releases.package_files import PackageFiles
from hetertrain_vehicle.releases.package_gate import RECHECK_SECONDS, missing_libraries
from hetertrain_vehicle.releases.stored_assignment import StoredAssignment
from hetertrain_vehicle.releases.trust import SIGNER, check_trust, is_still_trusted, record_signer
from hetertrain_vehicle.settings import VehicleSettings

WITHOUT_TORCH = opted_out("task_unsupported: torch is missing")
TORCH_OLDEST = "2.10"
"""That of the extra ``vehicle``. Earlier versions cannot compile on Python 3.14."""
DECLINED = "declined.json"
"""Tells the doctor why packages were not installed, because their downloads are deleted."""
JOBS_KEPT = 8
"""A vehicle keeps what it has not sent of so many jobs."""
REASON_CHARACTERS_MAX = 128
SCRATCH_BYTES_MAX = 1 << 30
REPAIRS_MAX = 3
"""Of one package, until the next order or start: a broken disk must not use up the data plan."""
POSTPONED_SECONDS = (120.0, 600.0, 3600.0)
"""Between the tries of a job whose model does not fit its package; each may cost a model."""
INSTALLING_SECONDS = 30.0
"""A library appears before its installation has ended."""
_TASK = re.compile(r"[A-Za-z_][\w.]*:\w+")


class JobChoice(StoredAssignment):
    """One vehicle's choice among the jobs that it is wanted for; the agent's thread owns it."""

    def __init__(self, settings: VehicleSettings, log: Logger) -> None:
        super().__init__(settings.unassigned(), log)
        self._failed: dict[str, str] = {}
        """Jobs whose task cannot be trained here, and why, until there is another order."""
        self._postponed: Counter[str] = Counter()
        self._retry_at: dict[str, float] = {}
        """When those of them that are only postponed are tried again."""
        self._missing: dict[str, Libraries] = {}
        """The libraries for which others of them wait."""
        self._recheck_at = 0.0
        self._is_intact: dict[str, bool] = {}
        """By package, as it was last verified."""
        self._repairs: Counter[str] = Counter()
        self._damage = ""
        self.refused: dict[str, str] = {}
        """The jobs that the vehicle is wanted for and does not take, and why."""
        self.job: WantedJob | None = None
        """The one that it is to work on; None: there is none for it."""
        self._choose()

    def take(
        self, order: Assignment, run_on_disk: Callable[[Callable[[], None]], None] = operator.call
    ) -> bool:
        """Return whether to follow a verified order, and choose again if it is a new one."""
        before = self.order
        is_followed = super().take(order, run_on_disk)
        if self.order != before:
            self._start_over({each.job for each in self.order.jobs if each in before.jobs})
        return is_followed

    def _start_over(self, unchanged: set[str]) -> None:
        """Try all jobs again, except the ``unchanged`` ones that still wait for libraries."""
        self._missing = {job: names for job, names in self._missing.items() if job in unchanged}
        self._failed = {job: self._failed[job] for job in self._missing}
        self._postponed.clear()
        self._retry_at.clear()
        self._repairs.clear()
        self._forget_old()
        self._choose()

    @property
    def code(self) -> Path | None:
        """The folder of the present job's code; None: that is installed."""
        return self._packages / self._package if self._package else None

    @property
    def is_sandboxed(self) -> bool:
        """Whether the present job's task runs in the sandbox."""
        return self.job is not None and self._settings.assigned(self.job).needs_sandbox

    @property
    def _packages(self) -> Path:
        return self._settings.directory / "packages"

    @property
    def _package(self) -> str:
        """The owner's own task needs none."""
        return "" if self.job is None or self._settings.task else self.job.package

    @property
    def lacks(self) -> str:
        """The package that must come before the present job's task can run; empty: none."""
        return "" if self.code is None or self._is_intact[self._package] else self._package

    def verify(self) -> None:
        """Compare the present job's code with what was signed.

        Code that differs, or whose signer the owner no longer accepts, counts as lacking.
        """
        if self.code is None:
            return
        installed = InstalledPackage(self.code)
        damage = installed.damage()
        self._is_intact[self._package] = not damage and is_still_trusted(self.code, self._settings)
        if damage and installed.has_checksums:
            self._note_damage(damage)
        elif not damage and missing_libraries(needed := installed.libraries()):
            self.await_libraries(needed)  # The machine has changed since the download.
        elif not damage:
            self._choose()  # Only now is it known whether the package has the task.

    def _note_damage(self, damage: str) -> None:
        self._log.error("package_damaged", package=self._package, reason=damage)
        self._damage = f"package_damaged: {damage}; the package is fetched again"
        self._repairs[self._package] += 1
        if self._repairs[self._package] > REPAIRS_MAX:
            self._damage = f"package_damaged: again after {REPAIRS_MAX} repairs; check the disk"
            self.give_up(self._damage)

    def take_damage(self) -> str:
        """Return the damage that was found since the last call, for the operator; empty: none."""
        damage, self._damage = self._damage, ""
        return damage and Coded.of(Code.PACKAGE_DAMAGED, damage)

    def install(self, file: Path) -> None:
        """Unpack the package that was lacking, if it comes from somebody whom the owner trusts."""
        from hetertrain_core.releases.packages.packages import (
            PackageFile,  # late, as in check_trust
        )

        assert self.code is not None, "a package was lacking"
        installed, name = InstalledPackage(self.code), self._package
        try:
            if sha256_of(file) != name:
                file.unlink()
                self._note_damage("its download has changed on the disk")
                return
            package = PackageFile.read(file)
            # A repair brings the same bytes, whose list of publishers may be an old one by now.
            check_trust(
                package,
                self._settings,
                was_accepted=installed.was_accepted,
                assigned=self.order.releases,
            )
            record_signer(self.code, package.publisher, self._settings)
            if read := read_outline(file):  # The package now has these files itself.
                PackageFiles(self._settings.directory).forget(read[1].large_files)
            installed.install(file)
        except (HetertrainError, OSError, ValueError) as error:
            self._log.error("package_refused", package=name, reason=str(error))
            self.give_up(recoded(f"package refused: {error}", next(iter(error.args), "")))
        else:
            self._is_intact[name] = True
            self._log.info("package_installed", package=name, publisher=package.publisher)
            self._choose()

    def clear_scratch(self, room_bytes: float = math.inf) -> str:
        """Delete the files of a task that fills the disk, and say so; empty: it does not."""
        scratch = self._settings.directory / "scratch"
        most = int(min(SCRATCH_BYTES_MAX, max(room_bytes, 1 << 20)))
        if not self.is_sandboxed or folder_bytes(scratch, most) <= most:
            return ""
        shutil.rmtree(scratch, ignore_errors=True)
        return f"its task wrote more than {most >> 20} MiB"

    def check_scratch(self) -> None:
        """Give up a job whose task fills the disk."""
        if reason := self.clear_scratch():
            self.give_up(reason)

    def give_up(self, reason: str) -> None:
        """The present job cannot be trained here: take another one."""
        assert self.job is not None, "a job was tried"
        self._failed[self.job.job] = reason
        if self.lacks:
            missing = {job: each.model_dump() for job, each in self._missing.items()}
            packages = {
                each.package: (self._failed[each.job], missing.get(each.job))
                for each in self.order.jobs
                if each.job in self._failed
            }
            with suppress(OSError):
                (self._settings.directory / DECLINED).write_text(json.dumps(packages), "utf-8")
        self._choose()

    @classmethod
    def of_agent(cls, settings: VehicleSettings) -> JobChoice | None:
        """Return the agent's choice in another process. The packages that it has declined stay so,
        unless they or their libraries have been installed since.

        The result is None if the settings name a job, and no assignment provides its task.
        """
        if not settings.takes_assignment:
            return None
        choice = cls(settings, silent_logger())
        with_tasks = [each.job for each in choice.order.jobs if each.task]
        if settings.job and settings.job not in with_tasks:
            return None
        choice._recall_declined()
        return choice

    def _recall_declined(self) -> None:
        with suppress(OSError, LookupError, TypeError, ValueError):
            packages = json.loads((self._settings.directory / DECLINED).read_bytes())
            while self.job is not None and self.lacks:
                reason, libraries = packages[self.lacks]
                if not reason or (libraries and not missing_libraries(Libraries(**libraries))):
                    return
                self._failed[self.job.job] = str(reason)
                self._choose()

    def await_libraries(self, needed: Libraries) -> None:
        """Give up the present job until these libraries are installed."""
        assert self.job is not None, "a job was tried"
        reason = missing_libraries(needed) or "a library is being installed"
        self._log.error("libraries_missing", job=self.job.job, libraries=reason)
        self._missing[self.job.job] = needed
        self.give_up(f"task_unsupported: {reason}")

    def postpone(self, reason: str, now: float) -> None:
        """Give up a job whose model does not fit its package, and try it again a few times: after a
        change of code, a gateway may still serve the earlier model.
        """
        assert self.job is not None, "a job was tried"
        job, num = self.job.job, self._postponed[self.job.job]
        # A task's layout may depend on the data, so a pinned vehicle shows it no more than once.
        if self._package and num < len(POSTPONED_SECONDS) and not self._settings.is_pinned:
            self._postponed[job], self._retry_at[job] = num + 1, now + POSTPONED_SECONDS[num]
        self.give_up(reason)

    def poll(self, now: float) -> None:
        """Take up the postponed jobs whose time has come, or whose libraries have."""
        if self._missing and now >= self._recheck_at:
            self._recheck_at = now + RECHECK_SECONDS
            for job in [job for job, each in self._missing.items() if not missing_libraries(each)]:
                del self._missing[job]
                self._retry_at[job] = now + INSTALLING_SECONDS
        for job in [job for job, at in self._retry_at.items() if now >= at]:
            del self._retry_at[job], self._failed[job]
            self._choose()

    def pass_over(self, reason: str) -> None:
        """The vehicle can add nothing to the present job: take another one, if there is any."""
        if sum(wanted.job not in self.refused for wanted in self.order.jobs) > 1:
            self.give_up(reason)

    def _choose(self) -> None:
        self.job, self.refused = None, {}
        for wanted in self.order.jobs:
            try:
                reason = job_refusal(self._settings, wanted) or self._failed.get(wanted.job, "")
            except ValueError as error:  # The order is kept, so this would end every start.
                reason = f"its assignment is malformed: {error}"
            if not reason and self._is_intact.get(wanted.package):
                reason = InstalledPackage(self._packages / wanted.package).against_task(wanted.task)
            if reason:
                short = without_middle(reason, REASON_CHARACTERS_MAX)
                self.refused[wanted.job] = recoded(short, reason)
            elif self.job is None:
                self.job = wanted
        if self._package not in self._is_intact:
            self.verify()

    @property
    def owner_settings(self) -> VehicleSettings:
        """The settings without any job that the control plane names."""
        return self._settings

    def settings(self) -> VehicleSettings:
        """Return the settings with which the vehicle works on its job, or waits for one."""
        if self.job is None:
            return self._settings
        chosen = self._settings.assigned(self.job)
        facts, rules = facts_of(self._settings), parse_rules(self.job.needs)
        needs_gpu = facts["gpu"] and first_unmet(rules, facts | {"gpu": False})
        if needs_gpu and self._settings.trainer_device == "auto":
            # "auto" would fall back to the processor unnoticed.
            return chosen.model_copy(update={"trainer_device": "cuda"})
        return chosen

    def _forget_old(self) -> None:
        """Delete what was not sent of jobs that are long gone, and the code of those that are not
        named any more. Whatever else is in these folders is not the agent's.
        """
        old: list[Path] = []
        with suppress(OSError):  # There may be none yet.
            folders = self._settings.job_directory.parent.iterdir()
            kept = [path for path in folders if (path / STORE_FILE).exists()]
            kept.sort(key=lambda path: path.stat().st_mtime, reverse=True)
            old += kept[JOBS_KEPT:]
        named = {wanted.package for wanted in self.order.jobs}
        self._is_intact = {name: self._is_intact[name] for name in named & self._is_intact.keys()}
        bases = PackageFiles(self._settings.directory)
        for path in self._packages.glob("*.json"):  # First: half a folder would count as damage.
            if is_file_name(path.stem) and path.stem not in named:
                bases.keep(path.with_suffix(""))
                with suppress(OSError):
                    path.unlink()
        bases.forget_old()
        unnamed = (path for path in self._packages.glob("*/") if path.name not in named)
        old += [path for path in unnamed if is_file_name(path.name.removesuffix(".tmp"))]
        for path in old:
            shutil.rmtree(path, ignore_errors=True)
        for path in self._packages.glob(f"*{SIGNER}"):  # Last, so that no code outlives it.
            if is_file_name(path.stem) and path.stem not in named:
                with suppress(OSError):
                    path.unlink()


def job_refusal(settings: VehicleSettings, wanted: WantedJob) -> str:
    """Say why a vehicle with its owner's settings does not take a job; empty: it does.

    Raises:
        ValueError: the order is malformed.
    """
    if not _accepts(settings.accept_jobs, wanted.job):
        return opted_out(f"its owner accepts only {', '.join(settings.accept_jobs) or 'none'}")
    if settings.plain_refusal and PRIVATE_NEED not in wanted.needs:
        return settings.plain_refusal
    if unmet := first_unmet(parse_rules(wanted.needs), facts_of(settings)):
        is_too_old = unmet.startswith((FORMAT_FACT, PRIVATE_FACT))  # The text begins with its rule.
        return Coded.of(Refusal.FAULT if is_too_old else Refusal.UNSUITED, f"the job needs {unmet}")
    task = settings.task or wanted.task
    if not task:
        return opted_out("its nodes train in loops of their own: hetertrain.join")
    if find_spec("torch") is None:  # Such a vehicle still receives releases, and predicts.
        return WITHOUT_TORCH
    if (reason := against_torch()) or (
        not settings.task and (reason := _against_task(wanted, settings.directory))
    ):
        return f"task_unsupported: {reason}"
    if wanted.package and not settings.task:
        return against_packages(settings)
    name = task.partition(":")[0]
    is_path = name.endswith(".py") or (settings.task and is_task_folder(Path(name)))
    if not is_path and find_spec(module := name.partition(".")[0]) is None:
        return f"task_unsupported: {module} is missing"
    if settings.assigned(wanted).needs_sandbox and (reason := against_sandbox(settings)):
        return f"its owner must add its task to trusted_tasks, because {reason}"
    return ""


def _accepts(patterns: tuple[str, ...], name: str) -> bool:
    return any(fnmatch(name, pattern) for pattern in patterns)


def _against_task(wanted: WantedJob, directory: Path) -> str:
    """Say why the control plane may not name a task; empty: it may. To import is to run, and
    a task that the owner trusts needs no signature and has no sandbox.
    """
    module = wanted.task.partition(":")[0]
    top, *below = parts = module.split(".")
    if not _TASK.fullmatch(wanted.task) or module.endswith(".py") or "__main__" in parts:
        return "a job names module:Class; only the vehicle's own settings name a file or a program"
    if top in sys.stdlib_module_names:
        return f"{top} is a module of Python itself"
    if wanted.package or (found := find_spec(top)) is None:
        return ""
    # Any folder counts as a package, so all below the working directory may be in reach.
    places = [Path(each, *below) for each in found.submodule_search_locations or ()]
    places += [Path(found.origin)] if found.origin else []
    confined = [(directory / name).resolve() for name in ("packages", "scratch", "evaluation")]
    if any(place.resolve().is_relative_to(folder) for place in places for folder in confined):
        return "code that came over the air runs only in the sandbox"
    return ""


def against_packages(settings: VehicleSettings) -> str:
    """Say why code may not come over the air; empty: it may."""
    if settings.fleet_key is None:
        return opted_out("its code would come over the air, and fleet_key is not set")
    return against_sandbox(settings)


def against_sandbox(settings: VehicleSettings) -> str:
    """Say why this kernel's sandbox is not enough for the owner; empty: it is."""
    if sys.platform != "linux":  # No setting can accept a sandbox that does not exist.
        return kernel_refusal(allow_older_landlock=False)
    if settings.allow_weak_sandbox:
        return ""
    refusal = kernel_refusal(allow_older_landlock=settings.allow_older_landlock)
    return refusal + ("; see allow_weak_sandbox" if weaknesses(allow_older_landlock=True) else "")


def against_torch() -> str:
    """Say why the installed PyTorch is too old to train; empty: it is not, or there is none."""
    with suppress(PackageNotFoundError):
        if version_number(found := version("torch")) < version_number(TORCH_OLDEST):
            return f"training needs PyTorch {TORCH_OLDEST} or later, and the vehicle has {found}"
    return ""


def facts_of(settings: VehicleSettings) -> dict[str, Value]:
    """Return what a job may need of a machine, by the names that its rules use."""
    memory = hardware.memory_bytes() >> 20
    facts: dict[str, Value] = {
        "memory_mib": float(min(settings.trainer_memory_mib or memory, memory)),
        "cores": hardware.cores(),
        "gpu": settings.trainer_device != "cpu" and hardware.has_gpu(),
        PRIVATE_FACT: True,
        FORMAT_FACT: float(FORMAT),
    }
    with suppress(PackageNotFoundError):
        facts["torch"] = version_number(version("torch"))
    return facts
