"""What a release says of itself, and by which rule a vehicle keeps it.

A rule is ``METRIC SIGN LIMIT for TIME``, as ``error <= 1.05 * current for 2h``: over the first two
hours with the release, the mean of what the vehicle's own program reports is at most 1.05 times the
mean of the release before. ``error <= 0.2 for 1d`` compares with a number.
``disagreement <= 0.2 for 10m`` bounds the distance from the previous model (``disagreement``).
"""

import base64
import json
import zlib
from collections.abc import Collection, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from math import inf, sqrt
from typing import Annotated, Any

from pydantic import AfterValidator, BaseModel, BeforeValidator, ConfigDict, Field

from hetertrain_core.protocol.messages import NAME_PATTERN, Metrics, Name, ShortText
from hetertrain_core.protocol.rules.comparison import ORDERS, Comparison, holds, split_ending
from hetertrain_core.protocol.signals.declaration import SignalInput
from hetertrain_core.releases.interface import FILE as INTERFACE_FILE
from hetertrain_core.releases.interface import checked, compact
from hetertrain_core.releases.standing import NO_CODE, ReasonCode

MANIFEST_BYTES_MAX = 8192
"""Of a manifest as JSON: it goes to vehicles in a retained message."""
INPUT_BYTES_MAX = MANIFEST_BYTES_MAX // 2
"""Of a compressed ``input``, which leaves the rest to files and metrics."""
_UNPACKED_BYTES_MAX = 1 << 20
FILES_MAX = 32
WATCH_CHARACTERS_MAX = 128
NO_WATCH = "none"
SURE_ERRORS = 4.0
"""The default margin of an early verdict, in standard errors. It suits independent reports only."""
ZERO_ERRORS = 2.0
"""A baseline of zero allows a mean within this many standard errors, which is three misses."""
SILENT, FAILED, RECALLED = "no reports lately: ", "failed: ", "the control plane took it back"
DECLINED, LACKS_SIGNAL = "its owner accepts ", "it lacks a signal: "
UNCHECKED, CHECKED = "there is nothing to compare it with", "asked for is"
DEFERRED = "the fleet decides"
"""These phrases of ``ReleaseState.why`` must not change; ``phrases`` says why."""
SHADOW = "shadow"
"""The name of the link to the model that runs beside the active one."""
DISAGREEMENT = "disagreement"
"""The distance between two models' outputs, unless an application has a metric of this name."""
_ONNX_WEIGHTS = "model.safetensors"
_INTERFACE = ',\n "interface": '
"""Begins a manifest's last field, which has one line although the others are indented."""
_SECONDS = {"s": 1.0, "m": 60.0, "h": 3600.0, "d": 86_400.0}


@dataclass(slots=True)
class Mean:
    """The mean of what came one by one, and how sure it is (Welford's method)."""

    num: int = 0
    value: float = 0.0
    squares: float = 0.0
    """Sum of the squared differences to the mean."""

    def add(self, value: float) -> None:
        """Take one more."""
        self.num += 1
        before = value - self.value
        self.value += before / self.num
        self.squares += before * (value - self.value)

    @property
    def error(self) -> float:
        """The mean's standard error; endless: one value says nothing of it."""
        return sqrt(self.squares / (self.num - 1) / self.num) if self.num > 1 else float("inf")


@dataclass(frozen=True, slots=True)
class Judgement:
    """Whether a release is as good as its rule asks for."""

    is_good: bool | None
    """None: it is too early to say."""
    why: str
    codes: ReasonCode = NO_CODE


@dataclass(frozen=True, slots=True)
class WatchRule:
    """One rule."""

    metric: str
    sign: str
    factor: float
    limit: float | None
    """None: the mean under the release before."""
    seconds: float

    @classmethod
    @lru_cache(maxsize=64)
    def parse(cls, text: str) -> WatchRule:
        """Read a rule.

        Raises:
            ValueError: it is malformed.
        """
        compared, time = split_ending(text, "for")
        with suppress(ValueError, KeyError):
            found = Comparison.parse(compared)
            times, star, limit = (part.strip() for part in found.operand.rpartition("*"))
            factor = _number(times) if star else 1.0
            seconds = _number(time[:-1]) * _SECONDS[time[-1]]
            if found.sign in ORDERS and 0 <= factor < inf and 0 <= seconds < inf:
                number = None if limit == "current" else _number(limit)
                return cls(found.name, found.sign, factor, number, seconds)
        raise ValueError(
            f"rule {text!r}: write it as 'error <= 1.05 * current for 2h', with <, <=, > or >="
        )

    @property
    def worse(self) -> int:
        """1 if a higher value is worse, and -1 if a lower one is."""
        return 1 if self.sign.startswith("<") else -1

    @property
    def bounds_disagreement(self) -> bool:
        """Whether the rule is judged by comparing two models' outputs."""
        return self.metric == DISAGREEMENT and self.limit is not None

    def limit_for(self, current: float) -> float:
        """Return the rule's limit, given the value of ``current``.

        The factor moves a negative value in the same direction as a positive one, so that
        ``1.05 * current`` is always 5 % higher.
        """
        if self.limit is not None:
            return self.factor * self.limit
        return current * (self.factor if current >= 0 else 2 - self.factor)

    def progress(self, seconds: float) -> float:
        """Return a time as a multiple of the rule's time."""
        return seconds / self.seconds if self.seconds else inf

    def allows(self, value: float, current: float) -> bool:
        """Tell whether a value meets the rule, given the value of ``current``."""
        return holds(value, self.sign, (self.limit_for(current),))

    def allowed_error(self, current: float) -> float:
        """Return the size of the error at the limit. That of a score is its distance from 1."""
        limit = self.limit_for(current)
        return abs(limit) if self.worse > 0 else min(abs(limit), abs(1 - limit))

    def judge(
        self,
        here: Mean,
        before: Mean,
        seconds: float,
        reports_min: int,
        margin: float | None = None,
    ) -> Judgement:
        """Judge a release by its reports.

        Args:
            here: the reports under this release.
            before: those under the previous release.
            seconds: how long this release has been in use.
            reports_min: the fewest reports that allow a verdict.
            margin: before the rule's time is over, the release fails if its mean misses the limit
                by more than this. The default assumes that reports are independent.
        """
        is_unchecked = self.limit is None and not before.num
        if here.num < max(reports_min, 1):
            text = f"{here.num} of {reports_min} reports of {self.metric}"
            if is_unchecked:
                return Judgement(None, f"{text}; {UNCHECKED}", ReasonCode.UNCHECKED)
            return Judgement(None, text)
        if is_unchecked:
            text = f"{self.metric} is {here.value:.4g}; {UNCHECKED}"
            return Judgement(True if seconds >= self.seconds else None, text, ReasonCode.UNCHECKED)
        limit = self.limit_for(before.value)
        if self.limit is None and not before.value and here.num > 1:
            limit += self.worse * ZERO_ERRORS * here.error
        text = f"{self.metric} is {here.value:.4g}, {CHECKED} {self.sign} {limit:.4g}"
        if seconds >= self.seconds:
            return Judgement(holds(here.value, self.sign, (limit,)), text, ReasonCode.CHECKED)
        margin = SURE_ERRORS * here.error if margin is None else margin
        is_sure = not holds(here.value - self.worse * margin, self.sign, (limit,))
        return Judgement(False if is_sure else None, text, ReasonCode.CHECKED)


def _number(text: str) -> float:
    if not any(map(str.isdigit, text)):  # As nan and inf.
        raise ValueError(f"{text!r} is not a number")
    return float(text.strip())


def chosen_watch(text: str) -> str:
    """Return a rule that a person has given, or an empty text for ``none``.

    Raises:
        ValueError: it is malformed.
    """
    return "" if text.strip().lower() == NO_WATCH else check_watch(text)


def check_watch(text: str) -> str:
    """Return a rule that can be read, or an empty text, as it is; for validated fields.

    Raises:
        ValueError: it is malformed.
    """
    if text:
        WatchRule.parse(text)
    return text


def files_of(formats: Collection[str], names: Collection[str]) -> set[str]:
    """Return those of a release's file names that some formats need. A format is a part of a name
    after a dot. An ONNX graph also needs the weights that it refers to, and any format needs the
    file with the interface.
    """
    found = {name for name in names if any(part in formats for part in name.split(".")[1:])}
    has_graph = any(name.endswith(".onnx") for name in found)
    needed = {_ONNX_WEIGHTS: has_graph, INTERFACE_FILE: bool(found)}
    return found | {name for name in names if needed.get(name)}


def pack_input(declared: SignalInput) -> str:
    """Return a manifest's ``input`` in its short form: the JSON, compressed by zlib, in Base64."""
    return base64.b64encode(zlib.compress(declared.model_dump_json().encode(), 9)).decode()


def unpack_input(value: object) -> object:
    """Undo ``pack_input``, and return any other form as it is; raises ``ValueError``."""
    if not isinstance(value, str):
        return value
    try:
        text = zlib.decompressobj().decompress(base64.b64decode(value), _UNPACKED_BYTES_MAX)
    except zlib.error as error:
        raise ValueError(f"it cannot be decompressed: {error}") from error
    return SignalInput.model_validate_json(text)


class ReleaseFile(BaseModel):
    """One file of a release."""

    model_config = ConfigDict(frozen=True)

    sha256: str = Field(pattern="^[0-9a-f]{64}$")
    bytes: int = Field(ge=0, lt=1 << 40)


class Basis(BaseModel):
    """What a metric rests on."""

    nodes: int
    examples: int = Field(description="0 if the task does not report it")
    text: str


class NoisyBasis(Basis):
    """Of a private evaluation, whose ``nodes`` is a noisy count."""

    interval: tuple[float, float] = Field(description="the metric's 95 % confidence interval")
    bounds: tuple[float, float] = Field(description="each vehicle's value was clamped to these")
    is_swamped: bool = Field(description="the noise is too large for the metric to be of use")


class Manifest(BaseModel):
    """The description of a release, stored as ``manifest.json`` in its folder. The publisher has
    signed these bytes, and with them all files.

    A later release has a greater ``serial`` and ``number``, compared in this order; a missing
    ``serial`` is 0. ``files`` has the ``sha256`` and ``bytes`` of each file name. If ``trained_by``
    is empty or missing, the model is from the job that ``job`` names.

    Only a task that declares its input has ``input``, with ``signals``, ``units`` (one for each
    signal), ``rate``, ``window``, ``hold_seconds`` and ``offsets`` (by signal), and ``target``
    (null, or ``signal``, ``unit`` and ``horizon_seconds``). If the manifest would exceed 8,192
    bytes, ``input`` is a string: that JSON, compressed with zlib, in Base64.

    ``interface`` has the lists ``signals``, ``units`` and ``classes``, and for an ONNX file
    ``inputs`` and ``outputs``. If it would exceed 1,024 bytes, its longest lists are replaced by
    their SHA-256, and the release's file ``interface.json`` has all of it.
    """

    model_config = ConfigDict(frozen=True)

    job: Name = Field(description="the model's name in vehicles; by default that of its job")
    number: int = Field(ge=1, description="the release's sequence number under this name")
    serial: int = Field(
        default=0, ge=0, description="increases with time, even where a restore repeats a number"
    )
    version: int = Field(ge=0, description="the job's version that was released")
    files: dict[Annotated[str, Field(pattern=f"^{NAME_PATTERN}$")], ReleaseFile] = Field(
        min_length=1, max_length=FILES_MAX
    )
    watch: Annotated[ShortText, AfterValidator(check_watch)] = Field(
        "", description="the rule that the release must pass in vehicles; empty if it has none"
    )
    reports: int = Field(
        20, ge=1, description="the reports that a vehicle needs to pass or fail it"
    )
    metrics: Metrics = Field(
        default_factory=dict, description="the metrics of its files on held-out data"
    )
    basis: dict[str, NoisyBasis | Basis] = Field(
        default_factory=dict, description="what each metric was measured on"
    )
    headline: dict[str, str] | None = Field(
        None, description="the headline metric's name and direction"
    )
    caveat: str = Field("", description="why metrics are missing or approximate")
    parameters: dict[str, bool | int | float | str] = Field(
        default_factory=dict, description="the job's parameters, with which the model was built"
    )
    input: Annotated[SignalInput | None, BeforeValidator(unpack_input)] = Field(
        None, description="the signals that the task declares"
    )
    interface: Annotated[dict[str, Any], AfterValidator(checked)] | None = Field(
        None,
        description="what the model takes and returns; releases from before 0.10 lack it",
    )
    runtime: str = Field(
        "",
        description="the runtime that verified its graph, such as 'onnxruntime 1.20.1'; empty if a "
        "file is not verified",
    )
    trained_by: str = Field("", description="the job, if its name is not the model's")
    facts: str = Field("", description="the digest of the facts on its card")

    @property
    def rank(self) -> tuple[int, int]:
        """A later release under the same name has a greater one."""
        return self.serial, self.number

    def only(self, formats: Collection[str]) -> Manifest:
        """Return it with the files that a vehicle keeps of it: those of some formats, or all if
        there are none of these.
        """
        names = files_of(formats, self.files)
        files = {name: file for name, file in self.files.items() if name in names}
        return self.model_copy(update={"files": files}) if files else self

    def text(self) -> str:
        """Return the JSON to sign. Where it would be too long for vehicles, it leaves out details
        that the control plane keeps too, and compresses ``input``.

        Raises:
            ValueError: it is too long even so.
        """
        ending = f"{_INTERFACE}{compact(self.interface)}}}"
        for rest in self._texts():
            text = rest.removesuffix("}").rstrip() + ending if self.interface else rest
            if len(text.encode()) <= MANIFEST_BYTES_MAX:
                return text
        raise ValueError(f"the manifest is longer than {MANIFEST_BYTES_MAX} bytes")

    def _texts(self) -> Iterator[str]:
        """Yield the forms of the JSON without ``interface``, the most readable first."""
        if self.input is not None:
            yield self.model_dump_json(indent=1, exclude={"interface"})
            yield self.model_dump_json(exclude={"interface"})
        for left_out in ({"input"}, {"input", "basis"}, {"input", "basis", "parameters"}):
            text = self.model_dump_json(indent=1, exclude={"interface", *left_out})
            if self.input is not None:
                fields = json.loads(text) | {"input": pack_input(self.input)}
                text = json.dumps(fields, separators=(",", ":"), ensure_ascii=False)
            yield text
        yield json.dumps(json.loads(text), separators=(",", ":"), ensure_ascii=False)
