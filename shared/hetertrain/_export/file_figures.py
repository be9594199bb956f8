"""The figures of a release's file that is not verified, and whether they are clearly worse than its
model's. The cloud, the signing command, the dry run and ``try`` all judge by this, without torch.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import inf, isclose, isfinite, sqrt
from pathlib import Path
from typing import Annotated, Any, Literal

from pydantic import BaseModel, ConfigDict, Field

from hetertrain._export import GRAPHS, HALVED, QUANTISED, TENSORS
from hetertrain_core.base.acceptance import Finding
from hetertrain_core.base.text import first_of, many
from hetertrain_core.evaluation.comparison import ErrorScale
from hetertrain_core.evaluation.difference import TOLERANCE, Pair, contrast_of, difference_of
from hetertrain_core.evaluation.evaluation import Headline
from hetertrain_core.protocol.messages import NAME_PATTERN, MetricName, Metrics
from hetertrain_core.releases.release import FILES_MAX, Basis, Manifest

WORSE, UNMEASURED = "file_worse", "file_unmeasured"
"""The codes of the two refusals."""
CHANGED_SHARE = 0.25
"""A sound file's noise has this share of the variance of its model's error. Unlike two versions,
the two make nearly the same mistakes."""
SCORE_MIN, NOISY_ERROR_MIN = 0.1, 0.13
"""As shares of a perfect score: the least score on which a tolerance rests, and the least error on
which the noise of a graded score does."""
OPEN_SHARE = 0.03
"""A maximised metric without a known perfect value may fall by this share, or by chance."""
GRADED_SHARE, GRADED_POINTS = 0.03, 0.01
"""A score that is no share of the examples may never fall by more than the larger of these."""
EXAMPLES_ASSUMED = 100
"""For a task that does not report their number."""
EXAMPLES_MIN = 20
"""A sample with fewer held-out examples cannot clear a file."""
CAUSES = {
    QUANTISED: (
        "The likely cause is its quantisation. Calibrate it statically on real inputs from the "
        "task's folder, and keep sensitive layers in float"
    ),
    HALVED: "The likely cause is its 16-bit floats. Keep sensitive layers in float32",
    "": (
        "The likely cause is that export wraps, changes or traces the model in its own way. Put "
        "all that the file must compute into forward, and export the argument 'model'"
    ),
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Measuring:
    """Which files are measured beside their model, and on what."""

    task: str
    """As module:Class."""
    parameters: Mapping[str, Any]
    weights: Path
    """The version's model."""
    folder: Path
    """The release's files."""
    doubted: Sequence[str]
    """The names of those that are not verified."""
    headline: Headline | None = None
    keeps: Sequence[str] = ()
    """The metrics to state even if no output of the model changes them."""
    samples: Sequence[Path] = ()
    """Folders of one vehicle's data each; without any, the data is the cloud's."""


class FileMeasurement(BaseModel):
    """A release's file and its model, evaluated on the same held-out data."""

    model_config = ConfigDict(frozen=True)

    file: str = Field(
        pattern=f"^{NAME_PATTERN}$", description="the measured file; of several, the worst"
    )
    metrics: Metrics = Field(description="the file's; one that is not finite is left out")
    before_export: Metrics = Field(description="the model's metrics on the same data")
    headline: MetricName = Field(description="the metric by which the two are compared")
    direction: Literal["min", "max"]
    examples: int = Field(0, ge=0, lt=1 << 62, description="0 if the task does not report it")
    folders: int = Field(
        1, ge=0, le=1 << 20, description="the sample's vehicles; 0 if the data is the cloud's"
    )
    rounding: Literal["", "is quantised", "has 16-bit floats"] = ""

    @property
    def loss(self) -> float:
        """The file's ``worsening``."""
        headline = Headline(self.headline, self.direction)
        return worsening(headline, self.before_export, self.metrics, self.examples)

    @property
    def basis(self) -> str:
        """What the metrics are of, in words."""
        data = (
            f"a sample of {many(self.folders, 'vehicle')}" if self.folders else "the cloud's data"
        )
        return f"{self.file} on {data}" + f", {self.examples:,} examples" * bool(self.examples)

    def __str__(self) -> str:
        before, after = (
            f"{each[self.headline]:.4g}" if self.headline in each else "not finite"
            for each in (self.before_export, self.metrics)
        )
        return f"{self.headline} is {before} with the model, and {after} with {self.basis}"


class MeasuringOutcome(BaseModel):
    """The outcome of an attempt to measure the files of a release."""

    model_config = ConfigDict(frozen=True, extra="forbid")

    files: dict[str, Annotated[str, Field(pattern="^[0-9a-f]{64}$")]] = Field(
        max_length=FILES_MAX, description="the SHA-256 of each of the manifest's files, by name"
    )
    measurement: FileMeasurement | None = Field(description="null: they could not be measured")


def digests_of(manifest: Manifest) -> dict[str, str]:
    """Return the SHA-256 of each of a manifest's files, by name."""
    return {name: file.sha256 for name, file in manifest.files.items()}


def parse_headline(stated: Mapping[str, str] | None) -> Headline | None:
    """Read a manifest's ``headline``."""
    if not stated or "name" not in stated:
        return None
    return Headline(stated["name"], "min" if stated.get("direction") == "min" else "max")


def can_run(name: str) -> bool:
    """Tell by a model file's name whether its format can be measured."""
    return name.lower().endswith((*GRAPHS, TENSORS))


def worsening(
    headline: Headline, model: Mapping[str, float], file: Mapping[str, float], examples: int
) -> float:
    """Return how much worse a file's headline is than its model's. Above 1 it is clearly worse."""
    before, after = model.get(headline.name, inf), file.get(headline.name, inf)
    if not (isfinite(before) and isfinite(after)):
        return inf
    scale = ErrorScale.of(headline, [(before, examples)])
    unit, error, num = scale.perfect or 1.0, abs(scale.error(before)), examples or EXAMPLES_ASSUMED
    count, least = error / unit * num, -inf
    if scale.is_counted and isclose(count, round(count), abs_tol=1e-3):
        noise = unit * sqrt(CHANGED_SHARE * count + 1) / num
    else:
        noise = max(error, NOISY_ERROR_MIN * scale.perfect) * sqrt(CHANGED_SHARE / num)
        if headline.direction == "max" and 0 <= before <= unit:
            # A score such as an mAP counts no examples, so their number overstates its noise.
            least = (before - after) / max(GRADED_SHARE * before, GRADED_POINTS * unit)
    share = TOLERANCE - 1
    if headline.direction == "max" and not scale.perfect:
        share, noise = max(OPEN_SHARE, sqrt(CHANGED_SHARE / num)), 0.0
    elif scale.perfect and error:  # A tenth of a low score's error would be much of the score.
        share *= min(1.0, max(abs(before), SCORE_MIN * unit) / error)
    found = difference_of([Pair(scale.error(after), scale.error(before), noise)])
    return max(least, found.contrast / (contrast_of(1 + share, 1.0) + found.radius))


def refusals_of(
    doubts: Mapping[str, str], found: FileMeasurement | None, *, is_shadow: bool
) -> list[Finding]:
    """Return what speaks against a release whose files have ``doubts``, by name.

    Only a shadow may go without a measurement.
    """
    if found is not None:
        finding = f"{found.file} is clearly worse than its model: {found}"
        return [Finding(WORSE, finding, CAUSES[found.rounding])] * (found.loss > 1)
    listed = first_of([f"{name} ({why})" for name, why in doubts.items()], 2)
    remedy = (
        "Give a folder of one vehicle's data as --sample, or compare it in vehicles with --shadow"
    )
    if not all(map(can_run, doubts)):
        remedy = "No --sample can measure this format, so compare it in vehicles with --shadow"
    return [Finding(UNMEASURED, f"nothing has measured {listed}", remedy)] * (not is_shadow)


def with_figures(manifest: Manifest, found: FileMeasurement) -> Manifest:
    """Return a manifest that states a file's figures."""
    basis = Basis(nodes=max(found.folders, 1), examples=found.examples, text=found.basis)
    stated = {"metrics": found.metrics, "basis": dict.fromkeys(found.metrics, basis), "caveat": ""}
    return manifest.model_copy(update=stated)
