"""The question "evaluate version N", and the vector with which one vehicle answers it.

The metric is clamped to its bounds and scaled to x in [-1, 1]. A vehicle with a result answers
(1, x), and any other (0, 0). Each further value would add noise to these two.
"""

import math
from typing import Annotated, Self

from pydantic import Field

from hetertrain_core.base.errors import PrivacyError
from hetertrain_core.privacy.records import Record, Sha256
from hetertrain_core.privacy.statistics import Column
from hetertrain_core.protocol.messages import Count, Name, PackageName, Rules, Text, WantedJob

SIZE, CLIP = 2, math.sqrt(2)
SECONDS, SECONDS_MIN, SECONDS_MAX = 60.0, 2.0, 540.0
"""Of an answer. A vehicle refuses a longer one."""


class Evaluation(Record):
    """What is asked. A plan's scope has the SHA-256 of its bytes."""

    job: Name
    version: Count
    model: Sha256
    """Of the version's file, which also has the parameters and the frozen tensors' fingerprints."""
    task: Text
    package: PackageName
    needs: Rules
    """These three are as in a ``WantedJob``."""
    metric: Column
    """A key of what the task's ``evaluate`` returns, and the bounds of its value."""
    seconds: Annotated[float, Field(ge=SECONDS_MIN, le=SECONDS_MAX)] = SECONDS
    """An answer takes exactly so long, whatever becomes of the evaluation."""

    @classmethod
    def read(cls, definition: bytes) -> Self | None:
        """Return a question's definition; None: it is of another kind, or malformed."""
        try:
            return cls.decode(definition)
        except PrivacyError:
            return None

    @property
    def size(self) -> int:
        """Values in an answer."""
        return SIZE

    @property
    def clip(self) -> float:
        """The greatest norm of an answer."""
        return CLIP

    @property
    def wanted(self) -> WantedJob:
        """The job, as an assignment would name it."""
        return WantedJob(job=self.job, task=self.task, package=self.package, needs=self.needs)


def answer_vector(metric: Column, value: float | None) -> list[float]:
    """Return a vehicle's answer; zeros unless ``value`` is finite."""
    if value is None or not math.isfinite(value):
        return [0.0] * SIZE
    offset = min(max(value, metric.low), metric.high) - metric.low
    return [1.0, 2 * offset / (metric.high - metric.low) - 1]
