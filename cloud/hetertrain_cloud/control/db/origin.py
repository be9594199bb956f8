"""A release's origin: what its version was made of, and what its export and promotion have added.

It is stored as one JSON document, whose fields the API's schema describes. A field that an earlier
version did not write reads as its default, and stays absent when the document is written back.
Keys that are not declared here are kept.
"""

from typing import Any, Self

from pydantic import BaseModel, ConfigDict

from hetertrain._export.file_figures import FileMeasurement

Groups = dict[str, dict[str, Any]]
"""What nodes have measured, by label (``jobs.groups``)."""


class Document(BaseModel):
    """A JSON object that neither gains nor loses keys between reading and writing."""

    model_config = ConfigDict(extra="allow", frozen=True, hide_input_in_errors=True)

    def as_json(self) -> dict[str, Any]:
        """Return the keys that were read or set."""
        return self.model_dump(exclude_unset=True)

    def changed(self, **fields: object) -> Self:
        """Return a validated copy with other values in some declared fields."""
        assert fields.keys() <= type(self).model_fields.keys(), "only declared fields change"
        return self.model_validate(self.as_json() | fields)


class RecordedHeadline(Document):
    """The metric that picked the job's best version."""

    name: str
    direction: str


class Estimate(Document):
    """The 95 % confidence interval of a noisy mean."""

    low: float
    high: float
    is_swamped: bool


class PrivateFigure(Document):
    """A metric of a private evaluation. Each vehicle's value was clamped to the two bounds."""

    low: float
    high: float
    mean: Estimate


class RecordedFigure(Document):
    """One metric, and the data on which it was measured."""

    mean: float
    nodes: int
    examples: int
    basis: str
    mean_without: float | None = None
    private: PrivateFigure | None = None


class SourceEvaluation(Document):
    """The evaluation from which the release has its metrics."""

    source: str
    figures: dict[str, RecordedFigure] = {}
    question: str | None = None
    """Only a private evaluation has one."""


class Current(Document):
    """The release that this one was to replace when it was created."""

    release: str
    groups: Groups


class Retry(Document):
    """Who has last offered a release again to the vehicles that had rolled it back."""

    number: int
    by: str
    at: str
    frame: str
    """The signed release, in Base64."""


class Promotion(Document):
    """Who promoted a shadow, and to which share of the vehicles."""

    by: str
    at: str
    shadow_approved_by: str | None
    share: float


class ReleaseFinding(Document):
    """What is known against a release, with the code of its refusal."""

    code: str
    text: str


class Accepted(ReleaseFinding):
    """A refusal that applied to a release, with the user who accepted it."""

    by: str
    at: str


class Unverified(Document):
    """The files that the export could not verify, and what it takes to measure them."""

    files: dict[str, str]
    task: str
    needed: list[str] = []
    obstacle: str = ""
    version_metrics: dict[str, float] = {}
    refusal: str = ""


class Origin(Document):
    """What is recorded about the making of a release."""

    digest: str = ""
    package: str | None = None
    parent: str | None = None
    parameters: dict[str, bool | int | float | str] = {}
    contributors: dict[str, float] = {}
    num_contributors: int = 0
    data: dict[str, Any] | None = None
    """A ``RecordingSpan``. Like ``privacy``, it is sealed into the release's facts unchanged."""
    privacy: dict[str, Any] | None = None

    metrics: dict[str, float] = {}
    groups: Groups = {}
    headline: RecordedHeadline | None = None
    evaluation: SourceEvaluation | None = None
    coverage: dict[str, Any] | None = None
    """A ``control.coverage.result.Coverage``, which is sealed too; None: it is unknown."""
    current: Current | None = None
    caveat: str = ""
    doubts: list[str] = []
    improvement: str = ""
    accepted: list[Accepted] = []
    deferred: list[ReleaseFinding] = []
    """What is known against a shadow's version. It refuses only the promotion."""

    accepts: list[str] = []
    """The codes of the refusals that its creator accepts, should they apply after the export."""
    is_shadow: bool = False
    other_interface: bool = False
    without_metrics: bool = False
    has_default_rule: bool = False
    has_default_stages: bool = False

    exporters: list[str] = []
    """The control planes that began the export, and were not heard of again."""
    code: str | None = None
    downloads: list[dict[str, Any]] = []
    export_caveat: str = ""
    """Only in stored releases, which state their model's metrics for a file that is not verified:
    why it is not. ``caveat`` begins with it."""
    unverified: Unverified | None = None
    measurement: dict[str, Any] | None = None
    """``measured`` reads it. With one, ``metrics`` are the file's."""

    retry: Retry | None = None
    promotion: Promotion | None = None
    shadow: dict[str, Any] | None = None
    """The comparison at the promotion, which ``releases.shadows.ShadowStatus`` parses."""
    canary: dict[str, Any] | None = None
    """That of the canary period, once the release is retired."""

    @property
    def measured(self) -> FileMeasurement | None:
        """The figures of its file, if that is not verified and was measured."""
        return (
            None if self.measurement is None else FileMeasurement.model_validate(self.measurement)
        )


def json_of(document: Document | None) -> dict[str, Any] | None:
    """Return an optional part of an origin as JSON."""
    return None if document is None else document.as_json()
