"""Finds what a vehicle's evaluation rests on, and a release lacks.

A release is ``model(None)`` with a version's tensors, and an application calls only ``forward``.
That model is built here, and compared with the vehicle's in its outputs and its metrics. An
evaluation is costly, so it is only made if the two hold other values, if a transfer hook exists,
or if ``forward`` leaves half of the model unused.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from functools import cache
from pathlib import Path
from time import monotonic
from typing import Any

import numpy as np
from torch import nn

from hetertrain._export.check import difference_between, run_model
from hetertrain._export.inputs import Example
from hetertrain._export.processor import on_processor
from hetertrain._export.verification import Call
from hetertrain._sandbox.scoring import (
    WHOLE,
    Handler,
    Score,
    differing,
    figures,
    headline_of,
    intercepted,
    parts_of,
    pooled,
    score,
)
from hetertrain._sandbox.task_process import example_of, personal_warning
from hetertrain._task import Task, build_model, write_tensors
from hetertrain._task.attributes import AttributeCopy
from hetertrain._task.device import device_of, forked_rng, uncompiled
from hetertrain._task.failures import cause_of, definition_of
from hetertrain._task.lightning.fit import without_late_setup
from hetertrain._task.lightning.task import LightningTask
from hetertrain._task.lightning.transfer import UndoneTransfers, has_transfer_hooks
from hetertrain_core.base.acceptance import Finding
from hetertrain_core.base.text import first_of
from hetertrain_core.learning.layout import Integers, Vector
from hetertrain_vehicle.dry_run.inspection.attributes import (
    Attribute,
    model_attributes,
    weighs_a_term,
    with_stand_in,
    with_values,
)
from hetertrain_vehicle.dry_run.inspection.evaluation import disturbed
from hetertrain_vehicle.dry_run.inspection.steps import NAMES_SHOWN, restored
from hetertrain_vehicle.trainer.trainer import Trainer

OTHER_MODEL = "a release would not be the model that the vehicle evaluates"
"""How each of these findings begins."""
NOT_COMPARED = "the model of a release could not be compared with the vehicle's"
SEARCH_SECONDS_MAX = 30.0
"""No further attribute is tried as the cause after this time."""
REAL_CALLS, REPEAT_TOLERANCE = 2, 1e-6
_START_HOOKS = ("on_fit_start", "on_train_start", "on_train_epoch_start")
"""Lightning would call these before a model's first loss, and they would set attributes again."""
Located = tuple[Finding, object]
"""A finding, and the task's method that it concerns."""


def placed(finding: Finding, method: object, code: Path | None = None) -> Finding:
    """End a finding with the file and line of the method that it concerns, if those are known."""
    if not (place := definition_of(method, code)):
        return finding
    if finding.remedy:
        return replace(finding, remedy=f"{finding.remedy} ({place})")
    return replace(finding, text=f"{finding.text} ({place})")


def rebuild(trainer: Trainer, task: Task) -> nn.Module:
    """Build a new task object's model without a node, and give it the trainer's version."""
    model = build_model(task, None, trainer.model_seed)
    write_tensors(model, trainer.layout.unflatten(*trainer.vector()))
    return model.eval()


class Rebuilt:
    """The version that a trainer holds, as a release rebuilds it."""

    def __init__(
        self,
        trainer: Trainer,
        task: Task,
        calls: Sequence[Call],
        *,
        evaluates: bool,
        exports: bool = True,
    ) -> None:
        """Build the model.

        Args:
            trainer: a vehicle's trainer, with the version.
            task: a new task object.
            calls: calls of the trainer's model on real data.
            evaluates: whether there is held-out data, and time to evaluate it again.
            exports: whether the files of the task's own export will be inspected too.
        """
        self._sees_files = exports or type(task).export is Task.export
        self.trainer, self.task, self.calls, self.evaluates = trainer, task, calls, evaluates
        with forked_rng(trainer.model):
            self.model, self.inputs = rebuild(trainer, task), example_of(task)
        # Two devices round differently, and draw other random numbers.
        self.model.to(device_of(trainer.model))
        self._attributes = model_attributes(trainer.model, self.model)
        self._lent = list(self._attributes)
        """The attributes that have the vehicle's values in ``score``."""
        self.hooks: dict[str, object] = {}
        """The transfer hooks that change the model's inputs, by name."""
        self.others: Sequence[Trainer] = ()
        """Further vehicles whose held-out data ``score`` uses."""
        self.notes: list[str] = []
        """What has kept a check from its result."""

    def load(self, vector: Vector, integers: Integers) -> None:
        """Give the model another version."""
        write_tensors(self.model, self.trainer.layout.unflatten(vector, integers))

    def score(
        self, handler: Handler | None = None, transfers: UndoneTransfers | None = None
    ) -> Score:
        """Evaluate the model, with all that the vehicle's needs only for its scoring."""
        vehicles = [self.trainer, *self.others]
        undone = nullcontext() if transfers is None else transfers.applied(self.model)
        with with_values(self._attributes, self._lent), undone:
            scores = [score(each.task, each.node, self.model, handler) for each in vehicles]
        return (
            pooled(scores, [each.ready().examples for each in vehicles])
            if self.others
            else scores[0]
        )

    def inspect(self, learnt: Sequence[Attribute]) -> list[Located]:
        """Return the findings, given the task's attributes that training has changed."""
        self._attributes += learnt
        self._lent += learnt
        found: list[Located] = []
        for check in (self._lost_values, self._transfer_hooks, self._other_part):
            try:
                found += check()
            except (Exception, SystemExit) as error:  # the user's code may raise anything
                self.notes.append(f"{NOT_COMPARED}: {cause_of(error)}")
        return found

    def _lost_values(self) -> Iterator[Located]:
        trainer = self.trainer
        if personal_warning(trainer.task, trainer.model):
            return
        if trainer.has_own_shapes:  # The example input need not fit the vehicle's model.
            text = "its 'local' tensors have the shapes of model(None)"
            yield _other_model(text).proven_if(False), self.task.model
            return
        output, stated, rebuilt = self._output_difference([]), Score(), Score()
        suspects = [each for each in self._attributes if each.is_suspect]
        self._lent = [each for each in self._attributes if not each.is_suspect]
        if output and self._output_difference(self._lent) != output:  # One of them is no such aid.
            self._lent = []
        with without_late_setup(self.model) as lacks_setup:
            if self.evaluates and (suspects or output):
                stated, rebuilt = score(trainer.task, trainer.node, trainer.model), self.score()
            names = differing(stated.metrics, rebuilt.metrics)
            if names and not output and (weights := self._loss_weights(suspects)):
                self._lent += weights
                suspects, rebuilt = [each for each in suspects if each not in weights], self.score()
                names = differing(stated.metrics, rebuilt.metrics)
            # What setup reads from the data is often only there for the scoring.
            tried = self._score_stand_ins() if rebuilt.failure and lacks_setup else rebuilt
            if output:
                # If the outputs differ even with all of the vehicle's attributes, none is a cause.
                possible = [] if self._output_difference(self._attributes) else self._attributes
                causes = _causes(possible, lambda each: not self._output_difference([each]))
            elif names := self._affected(stated, tried):
                causes = _causes(suspects, lambda each: self._restores(stated, names, each))
            else:
                self._lent = list(self._attributes)
                return
        where = ("in the vehicle", "as a release rebuilds it")
        evidence = (
            figures(self.task, names, stated, rebuilt, where),
            output and f"its output {output}",
        )
        found = _other_model("; ".join(filter(None, evidence)), _advice(causes))
        # Outputs alone may differ by a hidden state that each sequence resets, and an evaluation
        # alone may fail for lack of a mere aid.
        is_measured = names or not stated.has_outputs_of(rebuilt)
        yield found.proven_if(is_measured and (output or not rebuilt.failure)), self.task.model

    def _score_stand_ins(self) -> Score:
        stand_ins = [with_stand_in(each) for each in self._attributes if each not in self._lent]
        with with_values(self._attributes, self._lent), with_values(stand_ins, ()):
            return score(self.trainer.task, self.trainer.node, self.model)

    def _loss_weights(self, suspects: Sequence[Attribute]) -> list[Attribute]:
        """Return the attributes that only weigh a term of the loss, whatever its logged name is."""
        trainer, give_up_at = self.trainer, monotonic() + SEARCH_SECONDS_MAX
        batch = cache(lambda: next(trainer._batches))

        def loss() -> float:
            before, given = AttributeCopy(self.model.modules()), batch()
            vars(self.model).update(dict.fromkeys(_START_HOOKS, lambda: None))
            try:
                with forked_rng(self.model, 0), uncompiled():
                    return float(trainer.task.loss(self.model, given).detach())
            finally:
                before.restore()

        version = trainer.vector()
        try:
            with with_values(self._attributes, self._attributes):
                return [e for e in suspects if monotonic() < give_up_at and weighs_a_term(e, loss)]
        finally:
            self.load(*version)  # A training step may write to buffers.

    def _as_evaluated(self) -> AbstractContextManager[None]:
        """Let the vehicle's Lightning module read its trainer, which a release does not have."""
        trainer = self.trainer
        if not isinstance(trainer.task, LightningTask):
            return nullcontext()
        return trainer.task._fit_of(trainer.node)._attached(trainer.model)

    def _output_difference(self, trained: Sequence[Attribute]) -> str:
        """Describe how the two models' outputs differ, if only some attributes are the same."""
        live, plain = self.trainer.model, parts_of(self.model)[WHOLE]
        if self.inputs is None:
            return ""
        example = Example.of(plain, self.inputs)
        real = filter(None, (example.taken_from(plain, call) for call in self.calls[-REAL_CALLS:]))
        modes = [(each, each.training) for each in live.modules()]
        try:
            with with_values(self._attributes, trained), uncompiled(), self._as_evaluated():
                before = AttributeCopy([*live.modules(), *self.model.modules()])
                try:
                    return difference_between(live.eval(), plain, [*example.variations(), *real])
                finally:
                    before.restore()
        finally:
            for module, mode in modes:
                module.training = mode

    def _affected(self, live: Score, rebuilt: Score) -> list[str]:
        """Name the metrics that differ because of what the release lacks."""
        trainer = self.trainer
        if not (names := differing(live.metrics, rebuilt.metrics)):
            return []
        # A measured latency, for example, never repeats.
        unsteady = differing(
            live.metrics, score(trainer.task, trainer.node, trainer.model).metrics, REPEAT_TOLERANCE
        )
        changed = set(names) - set(unsteady)
        if not rebuilt.failure and live.has_outputs_of(rebuilt):
            # The weights of a loss's terms may follow a schedule.
            changed = {name for name in changed if "loss" not in name.lower()}
        if (headline := headline_of(self.task, live.metrics)) and changed - {headline.name}:
            # A logged rate, step or threshold says nothing about the model.
            with restored(trainer) as (vector, integers):
                trainer.load(
                    disturbed(trainer.layout, vector, 1, np.random.default_rng(0)), integers
                )
                other = score(trainer.task, trainer.node, trainer.model)
            changed &= {headline.name, *differing(live.metrics, other.metrics)}
        return [name for name in names if name in changed]

    def _restores(self, stated: Score, names: Sequence[str], attribute: Attribute) -> bool:
        self._lent.append(attribute)
        try:
            return not set(names) & set(differing(stated.metrics, self.score().metrics))
        finally:
            self._lent.pop()

    def _transfer_hooks(self) -> Iterator[Located]:
        task = self.trainer.task
        if not isinstance(task, LightningTask) or not self.evaluates:
            return
        if not has_transfer_hooks(self.model, task._fit_of(self.trainer.node)._trainer.datamodule):
            return
        without = self.score(transfers=(undone := UndoneTransfers()))
        if not undone.hooks or (hooked := self.score()).has_outputs_of(without):
            return
        self.hooks = undone.hooks
        names = differing(hooked.metrics, without.metrics) * undone.is_exact
        shown = figures(task, names, hooked, without, ("with it", "on the loader's own values"))
        text = (
            f"{first_of(list(undone.hooks), NAMES_SHOWN)} changes the model's inputs, and a "
            f"release has only forward{shown and f'. Here, {shown}'}"
        )
        remedy = (
            "Move that change into forward, or into the data set if the application makes it too"
        )
        # An export of the task's own may do the hook's work.
        yield (
            _other_model(text, remedy).proven_if(names and self._sees_files),
            next(iter(undone.hooks.values())),
        )

    def _other_part(self) -> Iterator[Located]:
        """Find an evaluation that calls only parts which ``forward`` does not, as an average."""
        if self.inputs is None or not self.evaluates or type(self.task).export is not Task.export:
            return
        parts, used = parts_of(self.model), set[str]()
        whole = parts.pop(WHOLE)

        def note(name: str, forward: Callable[..., Any], call: Call) -> Any:
            used.add(name)
            return forward(*call[0], **call[1])

        with uncompiled(), on_processor(whole), intercepted(parts, note):
            run_model(whole, Example.of(whole, self.inputs))
        exported = _parameters(parts, used)
        unused = sum(each.numel() for each in whole.parameters() if id(each) not in exported)
        # A copy is as large as the part that ``forward`` uses, unlike an auxiliary head.
        if not exported or 2 * unused < sum(each.numel() for each in whole.parameters()):
            return
        called = list(self.score().calls)
        if called and WHOLE not in called and exported.isdisjoint(_parameters(parts, called)):
            text = (
                f"evaluate calls {first_of(called, NAMES_SHOWN)}, but forward and so the ONNX file "
                f"use {first_of(sorted(used), NAMES_SHOWN)}"
            )
            remedy = "Let forward use the evaluated part in eval mode"
            yield _other_model(text, remedy), self.task.evaluate


def _other_model(text: str, remedy: str = "") -> Finding:
    return Finding("release_differs", f"{OTHER_MODEL}: {text}", remedy)


def _parameters(parts: Mapping[str, nn.Module], names: Iterable[str]) -> set[int]:
    return {id(each) for name in names for each in parts[name].parameters()}


def _causes(
    suspects: Sequence[Attribute], restores: Callable[[Attribute], bool]
) -> list[Attribute]:
    """Return the one attribute whose trained value ends a difference, or else all suspects."""
    give_up_at = monotonic() + SEARCH_SECONDS_MAX
    for each in suspects:
        if monotonic() < give_up_at and restores(each):
            return [each]
    return [each for each in suspects if each.is_suspect]


def _advice(causes: Sequence[Attribute]) -> str:
    if not causes:
        return (
            "Keep all that forward needs in parameters and buffers, also a step or an epoch, and "
            "build the rest alike with and without a node"
        )
    names = first_of([each.name for each in causes], NAMES_SHOWN)
    return (
        f"The likely cause is the attribute {names}, because a release has only the tensors of the "
        "model's state_dict. Keep a learnt value in a persistent buffer of the model "
        "(register_buffer), and give all vehicles and model(None) the same constants"
    )
