"""The evaluations that a vehicle has agreed to, while they wait for their files and for a time at
which it may train. They are kept in memory only, since the control plane repeats them.
"""

import json
import os
import shutil
import sys
from collections.abc import Callable
from dataclasses import asdict, dataclass, replace
from typing import TYPE_CHECKING

from hetertrain._sandbox.sandbox import python_command
from hetertrain_core.base.errors import HetertrainError, PrivacyError
from hetertrain_core.protocol.exchanges.queries import EVALUATION_REPEAT_SECONDS, Question
from hetertrain_core.releases.files.downloads import Downloads
from hetertrain_vehicle.queries import measuring
from hetertrain_vehicle.releases.assignment import job_refusal
from hetertrain_vehicle.releases.installed_package import InstalledPackage
from hetertrain_vehicle.releases.trust import check_trust, is_still_trusted
from hetertrain_vehicle.settings import VehicleSettings
from hetertrain_vehicle.trainer.process.trainer_process import node_of

if TYPE_CHECKING:
    from hetertrain_core.privacy.evaluation import Evaluation

FOLDER = "evaluation/run"
"""Has the code and the scratch folder of the one that runs, and is deleted afterwards."""
ENDED_FOLDER = "evaluation/ended"
"""Holds an ended run's files during their deletion, so that the next run need not wait."""
HELD_MAX, HELD_SECONDS = 8, 1.1 * EVALUATION_REPEAT_SECONDS


@dataclass(frozen=True, slots=True)
class ReadyEvaluation:
    """An evaluation that can begin."""

    question: Question
    command: tuple[str, ...]
    """Starts ``measuring``, in the sandbox if the code came over the air."""
    seconds: float


@dataclass(slots=True)
class _Held:
    evaluation: Evaluation
    asked_at: float
    files: tuple[str, ...] = ()
    """To fetch; empty until the vehicle may train, since a restart discards them."""


class QueryEvaluations:
    """The agent's thread owns it."""

    def __init__(
        self, settings: VehicleSettings, downloads: Downloads, waits_for: Callable[[str], bool]
    ) -> None:
        """``settings`` are the owner's, without the job and task of an assignment. ``waits_for``
        tells by a job's name whether the vehicle must still record before it spends budget on it.
        """
        self._settings, self._downloads, self._waits_for = settings, downloads, waits_for
        self._folder = settings.directory.absolute() / FOLDER
        self._held: dict[Question, _Held] = {}
        self._tidy()

    def refusal(self, evaluation: Evaluation) -> str:
        """Say why the owner would not let the vehicle train this job; empty: it may evaluate."""
        settings = self._settings
        if not settings.job:
            try:
                return job_refusal(settings, evaluation.wanted)
            except ValueError as error:
                return f"the query is malformed: {error}"
        if settings.job != evaluation.job:
            return "its owner has set another job"
        return "" if settings.task else "it trains in a loop of its own: hetertrain.join"

    def hold(self, question: Question, evaluation: Evaluation, now: float) -> None:
        """Keep a question that the vehicle would answer."""
        if len(self._held) < HELD_MAX:
            self._held[question] = _Held(evaluation, now)

    def renew(self, question: Question, now: float) -> bool:
        """Note that a question was repeated; False: it is not held."""
        if question in self._held:
            self._held[question].asked_at = now
        return question in self._held

    def drop(self, question: Question) -> None:
        """Forget a question, and with it its files."""
        self._held.pop(question, None)

    def expire(self, now: float) -> None:
        """Forget the questions that are not repeated any more."""
        self._held = {
            q: held for q, held in self._held.items() if now < held.asked_at + HELD_SECONDS
        }

    @property
    def lacks(self) -> list[str]:
        """The files to fetch and keep."""
        return [file for held in self._held.values() for file in held.files]

    @property
    def packages(self) -> list[str]:
        """The packages among those files."""
        return [
            h.evaluation.package for h in self._held.values() if h.evaluation.package in h.files
        ]

    def ready(self) -> Question | None:
        """Return a question whose files have come, and want those of the others. Call it only
        while the vehicle may train and send.
        """
        for question, held in self._held.items():
            if self._waits_for(held.evaluation.job):
                continue
            if not held.files:
                lacking = [] if self._is_installed(held.evaluation) else [held.evaluation.package]
                held.files = (*lacking, held.evaluation.model)
            if all(map(self._downloads.find, held.files)):
                return question
        return None

    def prepare(self, question: Question) -> ReadyEvaluation | None:
        """Make a question ``ready`` to run; None: a file was damaged or lost, and is fetched again.

        Raises:
            PrivacyError: its package is refused.
        """
        held, settings = self._held[question], self._settings
        evaluation, sandbox = held.evaluation, None
        model = self._downloads.folder.absolute() / evaluation.model
        is_fetched = evaluation.package in held.files
        if not all(map(self._downloads.verify, held.files)):
            return None
        if not is_fetched and not self._is_installed(evaluation):
            held.files = ()
            return None
        code = None
        if evaluation.package and not settings.task:
            code = self._install(evaluation.package) if is_fetched else self._installed(evaluation)
            if reason := code.against_task(evaluation.task):
                raise PrivacyError("plan_refused", reason)
        chosen = settings if settings.job else settings.assigned(evaluation.wanted)
        if code is not None or chosen.needs_sandbox:
            usual = chosen.sandbox(None if code is None else code.folder)
            sandbox = replace(usual, reads=(*usual.reads, model), scratch=self._folder / "scratch")
        order = measuring.MeasuringRequest(
            task=settings.task or evaluation.task,
            model=str(model),
            metric=evaluation.metric.name,
            node=asdict(node_of(chosen)),
            import_path=sys.path if sandbox is None else [],
            seconds=evaluation.seconds,
            threads=settings.trainer_threads,
            nice=settings.trainer_nice,
            memory_mib=settings.trainer_memory_mib,
        )
        text = json.dumps(asdict(order), default=os.path.abspath)
        command = python_command(sandbox, measuring.__name__, text)
        return ReadyEvaluation(question, tuple(command), evaluation.seconds)

    def _tidy(self) -> None:
        """Delete what a run has left that was killed."""
        for name in (FOLDER, ENDED_FOLDER):
            shutil.rmtree(self._settings.directory / name, ignore_errors=True)

    def _installed(self, evaluation: Evaluation) -> InstalledPackage:
        return InstalledPackage(self._settings.directory / "packages" / evaluation.package)

    def _is_installed(self, evaluation: Evaluation) -> bool:
        if not evaluation.package or self._settings.task:
            return True
        installed = self._installed(evaluation)
        return not installed.damage() and is_still_trusted(installed.folder, self._settings)

    def _install(self, package: str) -> InstalledPackage:
        from hetertrain_core.releases.packages.packages import (
            PackageFile,  # late, as in check_trust
        )

        self._tidy()
        installed = InstalledPackage(self._folder / package)
        try:
            check_trust(PackageFile.read(self._downloads.folder / package), self._settings)
            installed.install(self._downloads.folder / package)
        except (HetertrainError, OSError, ValueError) as error:
            raise PrivacyError("plan_refused", f"package refused: {error}") from error
        return installed
