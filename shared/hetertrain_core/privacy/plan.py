"""A plan: the terms under which vehicles report, signed by a key holder with a key of its own.

A plan states no ε. Each party computes that from the noise, at the δ of its own choice.
"""

import math
from dataclasses import dataclass, field
from typing import Annotated, Literal, Self

from pydantic import Field, model_validator

from hetertrain_core.base.errors import PrivacyError
from hetertrain_core.privacy.accounting import DELTA, DELTA_MAX, DELTA_MIN, epsilon_of, mu_of
from hetertrain_core.privacy.correlation import (
    BATCHES_MAX,
    ROUNDING_LEVELS,
    Correlation,
    fit_correlation,
)
from hetertrain_core.privacy.records import Record, Signed, explain, sha256
from hetertrain_core.protocol.messages import Digest, Name, ShortText

LABEL = b"hetertrain privacy plan 1\n"
PLAN_BYTES_MAX = 2048
LEVELS = 1 << 16
"""The clipping norm as an integer."""
SIZE_MAX = 1 << 20
REPORTS_MAX = 64
BATCH_MIN, BATCH_MAX = 20, 1 << 14
"""The usual least batch, and the greatest: its sum stays within ±2^30."""
NOISE_MIN, NOISE_MAX = 0.01, 1024.0
"""In clipping norms. 16 standard deviations stay within ±2^30, so a noisy sum fits 32 bits."""
_TAIL = 31.0
"""Each of the two bounds in ``norm_max`` fails with a probability of exp(-31) = 3.4e-14 at most."""
_SMOOTHING = 4 / LEVELS
"""A discrete Gaussian is, to within exp(-300) a value, a continuous one of slightly less variance
that is then rounded at random with this deviation (Peikert 2010, Theorem 3.1). Only the continuous
part is accounted for."""


class Scope(Record):
    """What a plan's reports are about."""

    purpose: Literal["training", "statistics"]
    subject: Name
    """The name of the job or the question."""
    digest: Digest
    """Of the job's layout or the question's definition."""


class Terms(Record):
    """What the cloud asks a key holder to sign; ``make_terms`` derives the noise from an ε."""

    scope: Scope
    instance: ShortText = ""
    """Tells apart jobs or questions of the same scope. A key holder signs one plan for each."""
    size: Annotated[int, Field(ge=1, le=SIZE_MAX)]
    """Values in a report."""
    clip: Annotated[float, Field(ge=1e-12, le=1e12)]
    """The greatest Euclidean norm of a report."""
    noise_multiplier: Annotated[float, Field(ge=0, le=NOISE_MAX)]
    """Scale of the independent noise, in clipping norms; 0: secure aggregation alone."""
    delta: Annotated[float, Field(ge=DELTA_MIN, le=DELTA_MAX)] = DELTA
    """At which the cloud shows ε. No limit of an owner or a key holder depends on it."""
    reports: Annotated[int, Field(ge=1, le=REPORTS_MAX)]
    """Per vehicle, at most."""
    batch_min: Annotated[int, Field(ge=2, le=BATCH_MAX)] = BATCH_MIN
    batches: Annotated[int, Field(ge=1, lt=1 << 31)] | None = None
    """How many are opened at most; None: no limit."""
    correlation: Correlation | None = None
    """None: each batch has independent noise."""

    @model_validator(mode="after")
    def _check_noise(self) -> Self:
        if 0 < self.noise_multiplier < NOISE_MIN:
            raise ValueError(f"noise_multiplier must be 0, or {NOISE_MIN} or more: lower epsilon")
        if self.correlation is not None:
            _check_horizon(self.batches, has_noise=self.noise_multiplier > 0)
        if self.noise_deviation > NOISE_MAX * self.clip:
            raise ValueError("the noise would overflow 32 bits: raise epsilon")
        return self

    def sensitivity(self, reports: int) -> float:
        """Return the joint sensitivity of so many reports of one vehicle, in clipping norms."""
        if self.correlation is None or not reports:
            return math.sqrt(reports)
        assert self.batches is not None, "correlated noise has a horizon"
        rounding = ROUNDING_LEVELS * math.sqrt(self.size * self.batches) / LEVELS
        return self.correlation.sensitivity(reports, self.batches) + rounding

    def mu(self, reports: int | None = None) -> float:
        """Return μ of so many reports of one vehicle; None: of all that it may send."""
        sensitivity = self.sensitivity(self.reports if reports is None else reports)
        if not self.noise_multiplier:
            return math.inf if sensitivity else 0.0
        return sensitivity / math.sqrt(self.noise_multiplier**2 - _SMOOTHING**2)

    def epsilon(self, reports: int | None = None) -> float:
        """Return ε at the plan's δ, for ``reports`` as in ``mu``; infinite without noise."""
        return epsilon_of(self.mu(reports), self.delta)

    @property
    def noise_deviation(self) -> float:
        """The greatest standard deviation of each value of a batch's sum, in the values' unit."""
        gain = 1.0 if self.correlation is None else self.correlation.gain(self.batches or 1)
        return self.noise_multiplier * self.clip * gain

    def norm_max(self, count: int) -> float:
        """Return the norm that a noisy sum of ``count`` honest reports exceeds with a probability
        below 1e-13. A longer sum has a report that was not clipped, or was damaged.

        Fresh noise is nearly orthogonal to the rest, so the bound is that of a noncentral χ²
        (Birgé 2001, Lemma 8.1), which also holds for the sub-Gaussian discrete noise. Reports may
        depend on earlier noise, so the part that a correlation carries over adds its whole length.
        """
        sigma, size = self.noise_multiplier, self.size
        shift = count * (1 + 1e-9)
        if self.correlation is not None:
            batches = self.batches or 1
            gain = self.correlation.gain(batches)
            shift += sigma * math.sqrt(gain**2 - 1) * (math.sqrt(size) + math.sqrt(2 * _TAIL))
            shift += gain * math.sqrt(size * batches) / LEVELS  # The feedback is rounded.
        spread = 2 * sigma * math.sqrt(_TAIL * (size * sigma**2 + 2 * shift**2))
        return self.clip * math.sqrt(shift**2 + sigma**2 * (size + 2 * _TAIL) + spread)


def _check_horizon(batches: int | None, *, has_noise: bool) -> None:
    if not has_noise or batches is None or not 1 <= batches <= BATCHES_MAX:
        raise ValueError(f"correlated noise needs epsilon, and 1 to {BATCHES_MAX} batches")


def make_terms(
    scope: Scope,
    *,
    size: int,
    clip: float,
    epsilon: float | None,
    reports: int,
    delta: float = DELTA,
    batch_min: int = BATCH_MIN,
    batches: int | None = None,
    gap: int | None = None,
    instance: str = "",
) -> Terms:
    """Return the terms with the least noise that keeps a vehicle's reports within ``epsilon``.

    ``epsilon`` None: secure aggregation alone. ``gap``: correlate the noise over ``batches``
    batches, with a vehicle in at most one of any ``gap`` consecutive ones.

    Raises:
        PrivacyError: ``terms_invalid``.
    """
    try:
        terms = Terms(
            scope=scope,
            instance=instance,
            size=size,
            clip=clip,
            noise_multiplier=0.0,
            delta=delta,
            reports=reports,
            batch_min=batch_min,
            batches=batches,
        )
        if gap is not None:
            _check_horizon(batches, has_noise=epsilon is not None)
            assert batches is not None, "it was checked"
            if not 1 <= gap <= batches:
                raise ValueError(f"gap must be 1 to {batches}, the number of batches")
            terms = terms.model_copy(update={"correlation": fit_correlation(reports, batches, gap)})
        if epsilon is None:
            return terms
        least = math.hypot(terms.sensitivity(reports) / mu_of(epsilon, delta), _SMOOTHING)
        if least > NOISE_MAX:
            raise ValueError("the noise would overflow 32 bits: raise epsilon")
        # Rounded up, so that a limit of exactly this ε admits the plan on any machine.
        return Terms(**dict(terms) | {"noise_multiplier": math.ceil(least * 1e6 + 0.5) / 1e6})
    except ValueError as error:
        raise PrivacyError("terms_invalid", explain(error)) from error


class PlanBody(Record):
    """What a key holder signs."""

    terms: Terms
    public_key: Annotated[bytes, Field(min_length=32, max_length=32)]
    """X25519, for this plan alone."""
    signer: Annotated[bytes, Field(max_length=128)]
    """The key holder's long-term public key, in DER."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PrivacyPlan:
    """A plan whose signature ``read_plan`` has verified. Anybody can sign one: compare
    ``fingerprint`` with that of the key holder whom you trust.
    """

    terms: Terms
    public_key: bytes
    signer: bytes
    digest: str
    """The plan's identity. It leaves out the signature, of which anybody can make a second form."""
    encoded: bytes = field(compare=False, repr=False)

    @property
    def fingerprint(self) -> str:
        """The SHA-256 of the key holder's public key."""
        return sha256(self.signer)


def read_plan(encoded: bytes) -> PrivacyPlan:
    """Read a plan, and verify that the key it names has signed it.

    Raises:
        PrivacyError: ``malformed`` or ``signature``.
    """
    if len(encoded) > PLAN_BYTES_MAX:
        raise PrivacyError("malformed", f"a plan has {PLAN_BYTES_MAX} bytes at most")
    signed = Signed.decode(encoded)
    body = PlanBody.decode(signed.body)
    signed.verify(LABEL, body.signer)
    return PrivacyPlan(**dict(body), digest=sha256(signed.body), encoded=bytes(encoded))
