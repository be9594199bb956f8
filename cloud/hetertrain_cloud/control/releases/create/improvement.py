"""Decides whether a job's best version improves enough on what its vehicles run to be released.

This is ``release create --if-better``. It reads the comparison that the job's aggregator has
stored, so asking costs the vehicles nothing. Another job's release takes part in that comparison
only as the version 0 of a job that began from it. Otherwise its own job's results have to do.
"""

from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, datetime
from functools import partial

from hetertrain_cloud.control.db.problems import ProblemError, conflict, time_text
from hetertrain_cloud.control.db.tables import Job, Release
from hetertrain_cloud.control.queries.job_results import JobResults
from hetertrain_cloud.control.releases import releases as rules
from hetertrain_cloud.control.releases.create.evidence import ReleaseEvidence
from hetertrain_cloud.control.releases.create.held_out import HeldOutContest, contests
from hetertrain_cloud.control.releases.create.lineage import line_of
from hetertrain_cloud.control.releases.released_versions import in_use, releases_of, stands_for
from hetertrain_cloud.control.stores import Stores
from hetertrain_cloud.decisions.lifecycle import Phase
from hetertrain_cloud.store.records.code_record import code_at, is_untrained
from hetertrain_cloud.store.records.comparison_record import (
    COMPARISON_NOTE,
    STALE_SECONDS,
)
from hetertrain_cloud.text.comparison_text import percent, verdict_text
from hetertrain_core.evaluation.comparison import Gain
from hetertrain_core.evaluation.evaluation import Headline
from hetertrain_core.storage.full_disk import names_full_disk

TAKE_BACKS_MAX = 2
"""After so many in a row, the comparison evidently misses what is wrong with the job's models."""
BY_HAND = "Release it once without --if-better, with a --watch rule"


def check_better(
    stores: Stores, job: Job, wanted: rules.NewRelease, version: int, evidence: ReleaseEvidence
) -> str:
    """Insist that the best version beats each release that it would replace by ``if_better``.

    Args:
        stores: the control plane.
        job: the job to release from.
        wanted: the request, which has the margin and the labels.
        version: the job's best version.
        evidence: that version's figures.

    Returns:
        A sentence that says why the version is released.

    Raises:
        ProblemError: 409, with one of the codes that ``docs/reference/evaluation.md`` lists.
    """
    history = JobResults(stores, job)
    with stores.database.read() as transaction:
        releases, labels = releases_of(transaction, job), rules.labels_for(transaction, wanted)
        line = line_of(transaction, wanted.model or job.name)
    replaced = in_use(line, labels)
    _check_no_orphan(job, [each for each in replaced if each not in releases])
    others = [each for each in replaced if each.version != version or each not in releases]
    covering = [each for each in replaced if each.labels.items() <= labels.items()]
    first = code_at(history).first_version
    if any(each in releases and each.version >= first for each in covering):
        # An operator has released the present code, whose task cannot evaluate the earlier models.
        others = [each for each in others if each not in releases or each.version >= first]
    if covering and not others:
        text = f"the best version, {version}, is already released as {covering[0].name}"
        raise conflict("already_released", text)
    last = next((each for each in releases if each.version == version), None)
    if (
        last is not None
        and last.state == Phase.FAILED
        and not (wanted.other_interface or last.origin.unverified or names_full_disk(last.reason))
    ):
        text = f"version {version} could not be exported for {last.name}: {last.reason}"
        raise conflict("export_failed", text)
    _check_take_backs([each for each in line if each in releases], labels)
    headline = _measured_headline(history, version, evidence)
    if not others:
        return f"version {version} replaces no other released model"
    compared = {c.release.name: c for c in contests(stores, job, headline, wanted, version)}
    found = []
    for release in others:
        contest = compared.get(release.name, HeldOutContest(release))
        compare = partial(_gain, stores, job, history, version, contest, has_labels=bool(labels))
        if release in releases:
            gain, other = compare(release.version), f"{release.name} (version {release.version})"
            verdict = verdict_text(headline.name, gain, other)
        else:
            gain, verdict = _against_other_job(job, headline.name, contest, compare)
        text = f"version {version} {verdict}"
        if release.origin.export_caveat or release.origin.unverified:
            text += f" (by the model of {release.name} before its export, not by its file)"
        if not gain.reaches(wanted.if_better or 0.0):
            needed = f"{percent(wanted.if_better)} better" if wanted.if_better else "better"
            raise conflict("not_better", f"{text}, and must be {needed}")
        found.append(text)
    return "; ".join(found)


def _against_other_job(
    job: Job, name: str, contest: HeldOutContest, compare: Callable[[int], Gain]
) -> tuple[Gain, str]:
    """Return the gain over another job's release, and its text.

    Of two ways to compare, the less favourable counts: changed code may make other use of version
    0's weights than the release does, and the data may have changed since the release's results.
    """
    release, found = contest.release, list[tuple[Gain, str]]()
    if contest.gain_apart and name in release.origin.metrics:
        found.append((contest.gain_apart, verdict_text(name, contest.gain_apart, release.name)))
    if stands_for(job, release):
        try:
            gain = compare(0)
        except ProblemError:
            if not found:
                raise
        else:
            found.append((gain, verdict_text(name, gain, f"the weights of {release.name}")))
    if not found:
        raise conflict(
            "not_comparable",
            f"{release.name} belongs to the job {release.job}, and has no {name} on the same "
            "held-out data. Compare the two in vehicles with --shadow, without --if-better",
        )
    return min(found, key=lambda each: each[0].share)


def _check_no_orphan(job: Job, foreign: Sequence[Release]) -> None:
    """Refuse to replace a model of a deleted job of the same name, unless the job began from it."""
    for release in foreign:
        if release.job == job.name and not stands_for(job, release):
            text = f"vehicles run {release.name}, which is from a deleted job. {BY_HAND}"
            raise conflict("not_comparable", text)


def _check_take_backs(releases: Sequence[Release], labels: Mapping[str, str]) -> None:
    """Refuse if the newest signed releases for these labels were all taken back.

    Each new best version would otherwise be downloaded by the fleet, and fail in the same way.
    """
    signed = [each for each in releases if each.is_signed and each.labels == labels]
    back = [each for each in signed[:TAKE_BACKS_MAX] if each.state == Phase.TAKEN_BACK]
    if len(back) == TAKE_BACKS_MAX:
        names = " and ".join(each.name for each in reversed(back))
        text = f"{names} were rolled back: remove the cause, and release once without --if-better"
        raise conflict("release_stuck", text)


def _measured_headline(history: JobResults, version: int, evidence: ReleaseEvidence) -> Headline:
    """Return the job's headline, if the model to be released is trained and has a value of it."""
    if not version or is_untrained(history, version):
        raise conflict("nothing_measured", f"the best version, {version}, is untrained")
    if (headline := history.headline()) is not None and headline.name in evidence.metrics:
        return headline
    record = history.evaluations([version]).get(version)
    if record is None or not record.is_complete:
        raise conflict("nothing_measured", f"version {version} has not been evaluated yet")
    why = evidence.caveat or "its headline metric has no finite value"
    raise conflict("not_comparable", f"version {version} cannot be compared: {why}")


def _gain(
    stores: Stores,
    job: Job,
    history: JobResults,
    version: int,
    contest: HeldOutContest,
    rival: int,
    *,
    has_labels: bool,
) -> Gain:
    """Return the best version's gain over a release, on the new release's vehicles.

    ``rival`` is the version of this job that has the release's weights.
    """
    release = contest.release
    pair = f"version {version} and {release.name} (version {release.version})"
    if rival < code_at(history).first_version:
        text = f"{pair} have different code, so one task cannot evaluate both. {BY_HAND}"
        raise conflict("not_comparable", text)
    comparison = COMPARISON_NOTE.read(history)
    if comparison is None and history.subject is not None:
        text = f"the vehicles of a private job do not evaluate {pair} on the same data. {BY_HAND}"
        raise conflict("not_comparable", text)
    ours = comparison.of(version) if comparison and comparison.best == version else None
    theirs = comparison.of(rival) if comparison else None
    now = stores.now().timestamp()
    waited_seconds = now - max(release.state_at.timestamp(), _made_at(history, version))
    if comparison is None or ours is None or theirs is None:
        raise _not_compared(job, pair, waited_seconds)
    if theirs.digest != release.origin.digest and not stands_for(job, release):
        text = f"the job no longer has the exact model of {release.name}. {BY_HAND}"
        raise conflict("not_comparable", text)
    if (age := now - comparison.at) > STALE_SECONDS:
        at = time_text(datetime.fromtimestamp(comparison.at, UTC))
        raise _not_compared(job, pair, age, f" since {at}")
    # Vehicles that do not train have no results, so the whole fleet speaks for them.
    gain = contest.gain if has_labels and ours.request and contest.takes_part else theirs.gain
    if gain is None:
        raise _not_compared(job, pair, waited_seconds, " by enough nodes")
    return gain


def _made_at(history: JobResults, version: int) -> float:
    row = history.row(version)
    return 0.0 if row is None else float(row["at"])


def _not_compared(job: Job, pair: str, waited_seconds: float, qualifier: str = "") -> ProblemError:
    """Say that a comparison is missing, and whether waiting for it will help."""
    text = f"{pair} have not been compared on the same data{qualifier}"
    if job.wanted != "running" or job.state == "completed":
        state = "completed" if job.state == "completed" else job.wanted
        advice = f"Models are compared only while it runs: hetertrain job start {job.name}"
        return conflict("not_compared", f"{text}, and {job.name} is {state}. {advice}")
    if waited_seconds > STALE_SECONDS:
        return conflict("not_compared", f"{text}: see hetertrain job status {job.name}")
    return conflict("comparison_pending", f"{text}; the job's next evaluation will do that")
