"""Says why a simulated cloud refused updates, whose they were, and for which tensor."""

from collections import Counter
from dataclasses import dataclass, field
from functools import cached_property

import numpy as np

from hetertrain_cloud.text.refusal_help import explanation
from hetertrain_core import codec
from hetertrain_core.learning.layout import ParameterLayout, Role
from hetertrain_core.protocol.frames import carries, unpack_as
from hetertrain_core.protocol.messages import Reason, Update, UpdateOutcome, Verdict
from hetertrain_lab.sim.simulator import SimulatedFleet

NAMES_SHOWN = 3
RESENT_SHARE_MAX = 0.1
"""Refused work that a node keeps and sends again is worth a warning beyond this share."""
BUFFER_ADVICE = (
    "A buffer follows the data, not the learning rate: scale the inputs with constants before "
    "that layer."
)
PARAMETER_ADVICE = "Lower the learning rate, or scale inputs and targets with constants."


@dataclass(slots=True)
class _Evidence:
    """What the refusals for one reason have in common."""

    nodes: Counter[str] = field(default_factory=Counter)
    tensors: Counter[str] = field(default_factory=Counter)
    """How often each had an update's largest value."""
    worst: Verdict | None = None


@dataclass(slots=True)
class Refusals:
    """The refused updates of one run."""

    layout: ParameterLayout
    by_reason: dict[str, _Evidence] = field(default_factory=dict)

    def note(self, update: Update, verdict: Verdict, name: str) -> None:
        """Examine an update if it was refused. Warnings call its vehicle by this ``name``."""
        if not verdict.is_refusal:
            return
        found = self.by_reason.setdefault(verdict.reason, _Evidence())
        found.nodes[name] += 1
        if found.worst is None or (verdict.measured or 0) > (found.worst.measured or 0):
            found.worst = verdict
        if verdict.reason == Reason.TOO_LARGE:
            values = codec.decode(update.payload, self.layout.size)
            found.tensors[self.layout.name_at(int(np.abs(values).argmax()))] += 1

    @property
    def counts(self) -> dict[str, int]:
        """How many updates were refused, by reason."""
        return {reason: found.nodes.total() for reason, found in sorted(self.by_reason.items())}

    def warnings(self, num_merged: int) -> list[str]:
        """Say for each reason how many updates were refused, whose, why, and what to do."""
        total, warnings = num_merged + sum(self.counts.values()), []
        for reason, count in self.counts.items():
            found, meaning = self.by_reason[reason], explanation(reason)
            worst = found.worst
            is_resent = worst is not None and worst.outcome is UpdateOutcome.REJECTED
            if meaning.is_usual or (is_resent and count <= RESENT_SHARE_MAX * total):
                continue
            whose = _listed([name for name, _ in found.nodes.most_common()])
            cause = f"{meaning.text} {meaning.advice}"
            if found.tensors and worst is not None:
                cause = self._too_large([name for name, _ in found.tensors.most_common()], worst)
            warnings.append(
                f"{count} of {total} updates were refused ({reason}), from {whose}: {cause}"
            )
        return warnings

    def _too_large(self, tensors: list[str], worst: Verdict) -> str:
        is_buffer = any(p.name == tensors[0] and p.role is Role.BUFFER for p in self.layout.places)
        return (
            f"tensor {_listed([repr(name) for name in tensors])} changed by up to "
            f"{worst.measured or 0:,.0f}, and the limit was {worst.limit or 0:,.0f}. Their work is "
            f"lost. {BUFFER_ADVICE if is_buffer else PARAMETER_ADVICE}"
        )


class ExplainedFleet(SimulatedFleet):
    """Examines each update that its vehicle hears was refused."""

    watches_frames = True

    @cached_property
    def _in_flight(self) -> dict[str, Update]:
        return {}

    @cached_property
    def refusals(self) -> Refusals:
        """The refusals that vehicles have heard of."""
        return Refusals(self.layout)

    def update_stored(self, content: bytes) -> None:
        """Keep a vehicle's update until its verdict."""
        super().update_stored(content)
        update = unpack_as(Update, content)
        self._in_flight[update.node] = update

    def _delivered(self, client_id: str, topic: str, frame: bytes) -> None:
        if self.is_checked:
            super()._delivered(client_id, topic, frame)
        if not (topic.endswith("/in") and carries(frame, Verdict)):
            return
        verdict = unpack_as(Verdict, frame)
        update = self._in_flight.get(verdict.node)
        if update is None or update.seq != verdict.seq:
            return
        del self._in_flight[verdict.node]
        name = self.scenario.learning.names.get(verdict.node, verdict.node)
        self.refusals.note(update, verdict, name)

    @property
    def refused(self) -> dict[str, int]:
        """How many updates were refused, by reason."""
        return self.refusals.counts


def _listed(names: list[str]) -> str:
    more = len(names) - NAMES_SHOWN
    return ", ".join(names[:NAMES_SHOWN]) + (f" and {more} more" if more > 0 else "")
