"""Creates releases, and signs their manifests on an operator's machine."""

import argparse
import math
import re
import sys
import time
from collections.abc import Collection, Mapping
from contextlib import ExitStack, nullcontext
from dataclasses import asdict, replace
from typing import TYPE_CHECKING, Any

from hetertrain._cli.progress import working
from hetertrain_cloud.client import routes
from hetertrain_cloud.client.parsing import as_sent
from hetertrain_cloud.decisions.lifecycle import Phase
from hetertrain_cloud.operator.answers import required
from hetertrain_cloud.operator.calls import confirm_in_terminal
from hetertrain_cloud.operator.releases import proofs, release_signatures
from hetertrain_cloud.operator.releases.publishers import Keys as Keys
from hetertrain_cloud.operator.releases.publishers import Signer
from hetertrain_cloud.operator.releases.release_measuring import check_samples, measured
from hetertrain_cloud.operator.releases.release_rule import agreed_rule
from hetertrain_cloud.operator.releases.release_terms import ReleaseTerms
from hetertrain_cloud.operator.summaries import latest_figures
from hetertrain_cloud.operator.transport import Client, is_outage
from hetertrain_cloud.text.labels import label
from hetertrain_cloud.text.release_text import comparison, is_convincing
from hetertrain_core.base.errors import ControlError, CredentialError, SettingsError, TaskError
from hetertrain_core.base.text import printable
from hetertrain_core.protocol.messages import NAME_PATTERN
from hetertrain_core.storage.full_disk import names_full_disk

if TYPE_CHECKING:
    from hetertrain_cloud.schemas.releases import ReleaseStory
    from hetertrain_cloud.schemas.shadows import ShadowStatus

POLL_SECONDS = 1.0
EXPORT_SECONDS_MAX = 1800.0
"""An export takes ten minutes at most, but others may come first."""


def create_release(client: Client, a: argparse.Namespace) -> ReleaseStory:
    """Create a release, wait until it is exported, and sign it."""
    try:
        version = None if a.version == "best" else int(a.version)
    except ValueError:
        raise SettingsError(f"--version must be a number or best, not {a.version!r}") from None
    labels = {key.removeprefix("label:"): value for key, value in a.labels.items()}
    body = {
        "job": a.job,
        "version": version,
        "labels": labels,
        "worst": a.worst,
    }
    flags = ("without_metrics", "shadow", "other_interface")
    body |= {flag: True for flag in flags if getattr(a, flag, False)}
    options = ("share", "watch", "reports", "vehicles", "if_better", "model")
    body |= {n: value for n in options if (value := getattr(a, n, None)) is not None}
    body |= _accepting(a)
    is_within, is_for_all = (getattr(a, name, False) for name in ("eligible_only", "to_all"))
    if is_within and is_for_all:
        raise SettingsError("--eligible-only contradicts --to all: leave one of them out")
    if is_within or is_for_all:
        body["eligible_only"] = is_within
    signer = Keys.here().signer(a.publisher)  # Before anything is made that nobody here can sign.
    check_samples(getattr(a, "sample", []))
    release = _create_when_ended(client, body, a.wait_seconds)
    try:
        return _export_and_sign(client.patient(), a, release, body, signer)
    except ControlError as error:
        if not is_outage(error):
            raise
        detail = str(error).removeprefix(f"{error.problem}: ")
        advice = (
            f"{release.name} may not be signed yet. Once the cloud is back, run hetertrain release "
            f"sign {release.name}, or create another release"
        )
        raise ControlError(error.problem, f"{detail}. {advice}") from error


def _export_and_sign(
    client: Client,
    a: argparse.Namespace,
    release: ReleaseStory,
    body: Mapping[str, Any],
    signer: Signer,
) -> ReleaseStory:
    """Sign the release that the cloud has created for a request's ``body``, once it is exported."""
    version, samples = body["version"], getattr(a, "sample", [])
    name = _checked_name(client, release.name, a.job, body.get("model"))
    _check_audience(client, release, a.job, body["labels"], is_for_all=getattr(a, "to_all", False))
    watch, reports = agreed_rule(client, release, a.watch, a.reports)
    terms = ReleaseTerms(
        name=name,
        job=a.job,
        version=int(release.version) if version is None else version,
        watch=watch,
        reports=reports,
        shadow="shadow" in body,
    )
    sys.stderr.write(f"{terms.name}: version {terms.version} is being exported …\n")
    release = _wait_for_export(client, release, terms)
    if release.state == Phase.FAILED:
        if (unverified := release.origin.unverified) and unverified.refusal:
            raise ControlError(unverified.refusal, release.reason)
        text = f"{terms.name} cannot be exported: {release.reason}"
        raise ControlError("store_unavailable", text) if names_full_disk(text) else TaskError(text)
    if release.state in (Phase.SUPERSEDED, Phase.TAKEN_BACK):
        text = f"{terms.name} was {label(release.state)} before it was signed: {release.reason}"
        raise ControlError("release_not_unsigned", text)
    accept, is_waived = getattr(a, "accept", ()), "without_metrics" in body
    release = measured(client, release, terms, samples, accept, is_own=True, is_waived=is_waived)
    said = release_signatures.warn_of(release)  # Only now is it known which metrics it states.
    return _warned(_sign(client, release, signer, terms, _accepting(a)), said)


def _accepting(a: argparse.Namespace) -> dict[str, list[str]]:
    """Return the part of a request that names the refusals which ``--accept`` has accepted."""
    return {"accept": codes} if (codes := getattr(a, "accept", None)) else {}


def _create_when_ended(
    client: Client, body: Mapping[str, Any], wait_seconds: float | None
) -> ReleaseStory:
    """Create a release after any wait for its job."""
    give_up_at = time.monotonic() + (wait_seconds or 0.0)
    if wait_seconds is not None:
        with working("Waiting for the job's result") if wait_seconds else nullcontext():
            _wait_for_end(client, body["job"], wait_seconds)
    return _create_when_evaluated(client, body, give_up_at)


def _checked_name(client: Client, name: str, job: str, wanted: str | None) -> str:
    """Return the name that the cloud gave a new release, if a publisher chose its model's name.

    That is the ``wanted`` one. Without it, it is the job's own name, or one under which a release
    of the job was signed for use.
    """
    if not (parts := re.fullmatch(rf"({NAME_PATTERN})-([1-9][0-9]{{0,9}})", name)):
        raise CredentialError(f"not signed: the cloud gave the release the invalid name {name!r}")
    model, keys = parts[1], Keys.here()
    if model == (wanted or job):
        return name
    if wanted is None and any(
        each.manifest.trained_by == job
        and not each.is_shadow
        and not keys.has_revoked(each.publisher, each.publishers)
        for each in proofs.earlier(client, model, int(parts[2]), keys.fleet_key)
    ):
        return name
    why = f"you asked for {wanted}" if wanted else f"no current publisher gave {job} that name"
    raise CredentialError(
        f"not signed: the cloud calls the model {model}, but {why}. Cancel {name} with "
        "hetertrain release rollback, and name the model with --as"
    )


def _check_audience(
    client: Client, release: ReleaseStory, job: str, labels: Mapping[str, str], *, is_for_all: bool
) -> None:
    """Refuse a release that lacks a label of ``--to``, or without ``--to all`` one of its job's."""
    wanted = dict(labels)
    if not is_for_all:
        preview = client.send(routes.preview_release(body={"job": job}))
        wanted = {**preview.eligible_labels, **wanted}
    if lacking := [f"{k}={value}" for k, value in wanted.items() if release.labels.get(k) != value]:
        raise CredentialError(
            f"not signed: the cloud has not limited {release.name} to vehicles with "
            f"{', '.join(lacking)}. Cancel it with hetertrain release rollback, and name each "
            "label with --to label:KEY=VALUE"
        )


@working("Waiting for the export")
def _wait_for_export(client: Client, release: ReleaseStory, terms: ReleaseTerms) -> ReleaseStory:
    give_up_at = time.monotonic() + EXPORT_SECONDS_MAX
    while release.state == Phase.EXPORTING:
        if time.monotonic() > give_up_at:
            raise TaskError(
                f"{terms.name} is still being exported. Sign it later: hetertrain {terms.command}"
            )
        time.sleep(POLL_SECONDS)
        release = client.send(routes.show_release(terms.name))
    return release


def _create_when_evaluated(
    client: Client, body: Mapping[str, Any], give_up_at: float
) -> ReleaseStory:
    """Create a release, once the private evaluation that picks its version has ended."""
    said = ""
    with ExitStack() as waits:
        while True:
            try:
                return client.send(routes.create_release(body=body))
            except ControlError as error:
                if error.problem != "evaluation_open" or time.monotonic() >= give_up_at:
                    raise
                if not said:
                    waits.enter_context(working("Waiting for the evaluation"))
                    client = client.patient()  # A release that is created twice stays unsigned.
                if str(error) != said:
                    sys.stderr.write(f"{printable(said := str(error))}\n")
            time.sleep(POLL_SECONDS)


def _wait_for_end(client: Client, name: str, seconds: float) -> None:
    """Return when a job has completed or was stopped; meanwhile say how it is getting on."""
    from hetertrain_cloud.schemas.options.job_options import JobOptions
    from hetertrain_cloud.schemas.options.option_kinds import Section, declarations

    if not 0 <= seconds < math.inf:
        raise SettingsError(f"--wait-seconds must be 0 or more, not {seconds:g}")
    declared = declarations(JobOptions).items()
    ends = [n for n, each in declared if each.section == Section.END and each.jobs != "private"]
    give_up_at, said = time.monotonic() + seconds, ""
    while True:
        job = client.send(routes.show_job(name))
        if job.state == "completed" or job.state == job.wanted == "stopped":
            return
        is_private = job.specification.privacy is not None  # A private job always ends.
        if not is_private and not any(map(as_sent(job.specification).get, ends)):
            raise SettingsError(
                f"{name} has neither {' nor '.join(ends)}, so it does not end: leave out "
                "--wait-seconds to release its best version so far"
            )
        figures = latest_figures(job) or "not evaluated yet"
        status = f"{name} is {job.state}, {job.vehicles_online} online: {figures}"
        if job.waiting_for.code == "coverage":
            status += f"; {job.waiting_for.text}"
        news = printable("; warning: ".join((status, *job.warnings)))
        if time.monotonic() >= give_up_at:
            text = f"after {seconds:g} s, {news}; nothing was released. See hetertrain job status"
            raise ControlError("job_not_ended", f"{text} {name}")
        if news != said:
            sys.stderr.write(f"{news}\n")
        said, client = news, client.patient()
        time.sleep(POLL_SECONDS)


def sign_release(client: Client, a: argparse.Namespace) -> ReleaseStory:
    """Sign a release that somebody else has created. A person confirms terms without a flag."""
    release = client.send(routes.show_release(a.name))
    if release.state != Phase.UNSIGNED:
        raise ControlError("release_not_unsigned", f"{a.name} is {label(release.state)}")
    check_samples(samples := getattr(a, "sample", []))
    shown = ReleaseTerms.shown(release)
    typed = {n: value for n in asdict(shown) if (value := getattr(a, n, None)) is not None}
    terms = replace(shown, **typed)
    terms.require(shown)
    # A cloud that falsely claims the waiver only gets a manifest without metrics signed.
    accept, is_waived = getattr(a, "accept", ()), release.origin.without_metrics
    release = measured(client, release, terms, samples, accept, is_own=False, is_waived=is_waived)
    said = release_signatures.warn_of(release)
    if untyped := [f"--{name}" for name in asdict(shown) if name not in typed]:
        text = f"without {', '.join(untyped)}, the cloud chooses what you sign: {terms}"
        sys.stderr.write(f"warning: {printable(text)}\n")
        if sys.stderr.isatty():  # Otherwise nobody would see the question.
            confirm_in_terminal("Sign these terms?", "nothing was signed")
    signer = Keys.here().signer(a.publisher)
    return _warned(_sign(client, release, signer, terms, _accepting(a)), said)


def promote_release(client: Client, a: argparse.Namespace) -> ReleaseStory:
    """Sign for use the very manifest that was signed as a shadow, which begins its rollout."""
    release = client.send(routes.show_release(a.name))
    if release.state != Phase.SHADOW:
        raise ControlError(
            "release_not_shadow", f"{a.name} is {label(release.state)}, not a shadow"
        )
    _warn_of_comparison(required(release.shadow))
    said = release_signatures.warn_of(release)
    keys = Keys.here()
    signer, proven = keys.signer(a.publisher), proofs.fetch(client, a.name, keys.fleet_key)
    if not proven.is_shadow or proven.text != release.manifest.encode():
        raise CredentialError(
            f"not signed: the cloud's manifest of {a.name} is not the one that was signed as a "
            "shadow. The cloud may be compromised"
        )
    body = release_signatures.promotion(proven, signer)
    request = routes.promote_release(a.name, body={**body, "share": a.share, **_accepting(a)})
    return _warned(client.send(request), said)


def retry_release(client: Client, a: argparse.Namespace) -> ReleaseStory:
    """Sign one more trial of the very manifest that a current publisher has signed for use."""
    keys, last = Keys.here(), client.send(routes.show_release(a.name)).origin.retry
    signer, proven = keys.signer(a.publisher), proofs.fetch(client, a.name, keys.fleet_key)
    body = release_signatures.retry(proven, signer, int(last.number) if last else 0)
    return client.send(routes.retry_release(a.name, body=body))


def _warn_of_comparison(shadow: ShadowStatus) -> None:
    """Print what leaves a shadow's quality open. The cloud refuses one that is worse or failing."""
    is_settled = is_convincing(shadow) or shadow.verdict in ("worse", "failing")
    warnings = [] if is_settled else ["; ".join(comparison(shadow))]
    for pair, group in shadow.groups.items():
        if group.verdict == "different":
            warnings.append(f"where {pair}, {'; '.join(comparison(shadow, group))}")
    sys.stderr.writelines(f"warning: {printable(each)}\n" for each in warnings)


def _warned(release: ReleaseStory, said: Collection[str]) -> ReleaseStory:
    """Return a release that has just been signed, after printing the warnings that are new."""
    new = (each for each in release.warnings if each not in said)
    sys.stderr.writelines(f"warning: {printable(each)}\n" for each in new)
    return release


def _sign(
    client: Client,
    release: ReleaseStory,
    signer: Signer,
    terms: ReleaseTerms,
    accepting: Mapping[str, Any],
) -> ReleaseStory:
    """Sign the manifest that the cloud has made, if it states exactly these terms."""
    model, _, number = terms.name.rpartition("-")
    earlier = proofs.earlier(client, model, int(number), Keys.here().fleet_key)
    body = release_signatures.first_signature(release, signer, terms, earlier)
    try:
        return client.send(routes.sign_release(terms.name, body={**body, **accepting}))
    except ControlError as error:
        if error.problem != "release_not_unsigned" or not client.outage_seconds:
            raise
        # An outage may have swallowed the answer to the first attempt.
        found = client.send(routes.show_release(terms.name))
        if found.publisher != body["publisher"] or found.manifest != release.manifest:
            raise
        return found
