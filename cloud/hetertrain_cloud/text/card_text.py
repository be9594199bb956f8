"""A release's card as Markdown."""

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

from hetertrain_cloud.client.parsing import parse
from hetertrain_cloud.schemas.acceptance import Accepted
from hetertrain_cloud.schemas.coverage import Coverage
from hetertrain_cloud.schemas.jobs import PrivacyShown
from hetertrain_cloud.text import figure_text, release_text
from hetertrain_cloud.text.input_text import input_facts
from hetertrain_cloud.text.job_text import coverage_text
from hetertrain_cloud.text.labels import label
from hetertrain_core.base.text import many, printable, size
from hetertrain_core.protocol.signals.declaration import SignalInput

if TYPE_CHECKING:
    from hetertrain_cloud.schemas.releases import ReleaseStory
    from hetertrain_cloud.schemas.shadows import ShadowStatus

Row = Mapping[str, Any]
_MARKUP = re.compile(r"[\\`*\[\]<>|&~$@]|(?<![^\W_])_|_(?![^\W_])|:(?=//)|(?<=www)\.")
OLDER = "Only the manifest is signed, as in releases from before 0.6."
SIGNED = (
    "The publisher's signature covers this part, so nothing in it has changed since. The cloud "
    "supplied the facts, and the signature does not show that they are right."
)
UNSIGNED = "These events came after the signature, or can change. They are the cloud's records."


def markdown(card: Row, release: ReleaseStory) -> str:
    """Return the page for a card, as ``releases.card_command.card_of`` makes it of a release."""
    return "\n\n".join(filter(None, _blocks(card, release))) + "\n"


def _blocks(card: Row, release: ReleaseStory) -> Iterator[str]:
    signed = card["signed"]
    manifest, number = signed["manifest"], figure_text.number
    yield f"# Release {_plain(card['release'])}"
    yield "## Signed facts"
    yield SIGNED if signed["about"] else f"{SIGNED} {OLDER}"
    yield _table(("Fact", "Value"), (each for each in _about(card) if each[1]))
    files = ((n, size(each["bytes"]), each["sha256"]) for n, each in manifest["files"].items())
    yield _table(("File", "Size", "SHA-256"), files)
    yield "### Metrics"
    basis = {name: each["text"] for name, each in manifest["basis"].items()}
    metrics = ((n, number(value), basis.get(n, "")) for n, value in manifest["metrics"].items())
    yield _table(("Metric", "Value", "Basis"), metrics) or "The release has no metrics."
    yield manifest["caveat"] and f"**Caveat:** {_plain(manifest['caveat'])}"
    names = list({name: 0 for each in signed["groups"].values() for name in each["metrics"]})
    groups = (
        (pair, each["nodes"], *(number(each["metrics"].get(name)) for name in names))
        for pair, each in signed["groups"].items()
    )
    yield _table(("Group", "Nodes", *names), groups)
    if signed["about"]:
        yield "### Contributors"
        yield _counted(signed)
        shares = ((node, f"{100 * share:.4g}%") for node, share in signed["contributors"].items())
        yield _table(("Node", "Share of the work"), shares)
    yield "## Approvals and rollout"
    yield UNSIGNED
    yield _table(("Event", "Record"), (each for each in _records(card, release) if each[1]))


def _about(card: Row) -> Iterator[tuple[str, object]]:
    manifest, about = card["signed"]["manifest"], card["signed"]["about"]
    signature, data = card["signature"], about.get("data")
    yield "Model's name", manifest["job"]
    yield (
        "Trained by",
        f"job {manifest['trained_by'] or manifest['job']}, version {manifest['version']}",
    )
    yield "Began from", about.get("parent") or "no known release" * bool(about)
    yield "Coverage", coverage_text(parse(Coverage, about.get("coverage") or None))
    yield "Task", about.get("task")
    yield "Source archive (SHA-256)", about.get("code")
    yield "Parameters", _pairs(about.get("parameters") or manifest["parameters"])
    yield from input_facts(parse(SignalInput, manifest["input"])).items()
    if data:
        days = f"{data['days_min']} to {data['days_max']} days (median {data['days_median']})"
        yield "Data", f"the recordings of {many(data['vehicles'], 'vehicle')} spanned {days}"
    else:
        yield "Date range", "unknown"
    yield "ε spent", figure_text.epsilon(parse(PrivacyShown, about.get("privacy")))
    yield "Rule", manifest["watch"] or "none"
    yield from _accepted(about.get("accepted", ()))
    yield "Verified with", manifest["runtime"]
    yield "Caveat", manifest["caveat"]
    yield "Evaluated model's digest", about.get("digest")
    yield "Manifest (SHA-256)", card["digest"]
    yield "Signed by", signature["publisher"] + ", as a shadow only" * signature["is_shadow"]
    yield "Publisher's key", "revoked" * signature.get("is_revoked", False)
    unknown = " (not compared: this machine has no fleet key)" * (
        not signature["is_fleet_key_known"]
    )
    yield "Fleet key (SHA-256)", signature["fleet_key"] + unknown


def _counted(signed: Row) -> str:
    counted, erased = signed["about"]["counted"], signed["num_erased"]
    text = "The job is private, so these are only the nodes that its release shows."
    if counted and counted["versions"]:
        (first, last), (begin, end) = counted["versions"], counted["times"]
        times = f"from {_time(begin)} to {_time(end)}"
        text = f"These nodes contributed to versions {first:,} to {last:,}, {times}."
    elif counted:
        text = "No contribution is recorded."
    if counted and not counted["is_complete"]:
        text += " The job's history no longer had its earlier versions."
    if erased:
        text += (
            f" The cloud has erased {erased:,} of the contributors and groups. It does so when a "
            "vehicle is forgotten, but the signature does not prove that reason."
        )
    return text


def _records(card: Row, release: ReleaseStory) -> Iterator[tuple[str, object]]:
    yield "Created", f"{_time(release.created_at)} by {release.created_by}"
    yield "Audience", _pairs(release.labels) or "all vehicles"
    promotion = release.origin.promotion
    yield "Shadow approved by", promotion and promotion.shadow_approved_by
    yield from _comparison(release.shadow, "shadow")
    yield "Promoted", promotion and f"{_time(promotion.at)} by {promotion.by}"
    yield from _accepted(card["records"]["accepted"])
    yield "Approved by", release.approved_by or "no second user"
    yield from _comparison(release.canary, "canary")
    for stage in release.stages:
        ended = f"{_time(stage.ended_at)}: {release_text.verdicts(stage)}"
        yield f"Stage of {release_text.stage_share(stage.share)} ended", ended
    state = f"{label(release.state)} since {_time(release.state_at)}"
    yield "State", ": ".join(filter(None, (state, release.reason)))
    yield "Canary results", release_text.verdicts(release)


def _accepted(refusals: Iterable[Row]) -> Iterator[tuple[str, str]]:
    for each in refusals:
        yield "Accepted", release_text.accepted(parse(Accepted, each))


def _comparison(status: ShadowStatus | None, period: str) -> Iterator[tuple[str, str]]:
    if status:
        title = release_text.PERIODS[period]
        yield title, "; ".join(release_text.comparison(status))
        for pair, group in status.groups.items():
            yield f"{title}, where {pair}", "; ".join(release_text.comparison(status, group))


def _time(at: datetime | str) -> str:
    at = datetime.fromisoformat(at) if isinstance(at, str) else at
    return f"{at.astimezone(UTC):%Y-%m-%d %H:%M} UTC"


def _pairs(values: Row) -> str:
    return ", ".join(f"{name}={value}" for name, value in values.items())


def _table(heads: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    """Return a table; empty if it has no rows."""
    lines = [f"| {' | '.join(_plain(str(cell)) for cell in row)} |" for row in (heads, *rows)]
    return "\n".join([lines[0], "|---" * len(heads) + "|", *lines[1:]]) if lines[1:] else ""


def _plain(text: str) -> str:
    """Escape what Markdown would take for markup or a link."""
    return _MARKUP.sub(r"\\\g<0>", printable(text))
