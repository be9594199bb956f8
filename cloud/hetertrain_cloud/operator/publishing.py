"""Creates releases, and signs their manifests on an operator's machine."""

from __future__ import annotations

import argparse
import base64
import math
import sys
import time
from collections.abc import Collection, Mapping
from contextlib import nullcontext
from typing import Any

from hetertrain.cli.progress import working
from hetertrain.errors import ControlError, CredentialError, SettingsError, TaskError
from hetertrain.moved import forward_names
from hetertrain.ota.packages import sign_release as signed_release
from hetertrain.ota.release import Manifest, portable_watch
from hetertrain.text import printable
from hetertrain.url_paths import url_path
from hetertrain_cloud.operator.publishers import Keys as Keys
from hetertrain_cloud.operator.publishers import Signer
from hetertrain_cloud.operator.summaries import latest_figures
from hetertrain_cloud.text.release_text import comparison

POLL_SECONDS = 1.0
EXPORT_SECONDS_MAX = 1800.0
"""An export takes ten minutes at most, but others may come first."""


def create_release(client: Any, a: argparse.Namespace) -> Any:
    """Create a release, wait until it is exported, and sign it."""
    body = {
        "job": a.job,
        "version": None if a.version == "best" else int(a.version),
        "labels": {key.removeprefix("label:"): value for key, value in a.labels.items()},
        "share": a.share,
        "watch": a.watch,
        "reports": a.reports,
        "vehicles": a.vehicles,
        "worst": a.worst,
    }
    # An older cloud refuses fields that it does not know.
    flags = ("without_metrics", "eligible_only", "shadow", "other_interface")
    body |= {flag: True for flag in flags if getattr(a, flag, False)}
    body |= {n: value for n in ("if_better", "model") if (value := getattr(a, n, None)) is not None}
    keys = Keys.here().signer(a.publisher)  # Before anything is made that nobody here can sign.
    give_up_at = time.monotonic() + (a.wait_seconds or 0.0)
    with working("waits for the job's result") if a.wait_seconds else nullcontext():
        if a.wait_seconds is not None:
            _wait_for_end(client, a.job, a.wait_seconds)
        release = _create_when_evaluated(client, body, give_up_at)
    sys.stderr.write(f"{release['name']}: version {release['version']} is being exported …\n")
    said = _warn_of(release)
    release = _wait_for_export(client, release)
    if release["state"] == "failed":
        raise TaskError(f"{release['name']} cannot be exported: {release['reason']}")
    _warn_of(release, said)  # Only the export shows the task's input.
    asked = {name: body[name] for name in ("version", "watch", "reports")}
    asked |= _names(a.job, body.get("model") or release.get("model"))
    asked["watch"] = a.watch and portable_watch(a.watch)  # As the cloud writes it for vehicles.
    return _sign(client, release, keys, asked, is_shadow="shadow" in body)


@working("waits for the export")
def _wait_for_export(client: Any, release: Any) -> Any:
    give_up_at = time.monotonic() + EXPORT_SECONDS_MAX
    while release["state"] == "exporting":
        if time.monotonic() > give_up_at:
            raise TaskError(
                f"{release['name']} is still being exported. Sign it later: "
                f"hetertrain release sign {release['name']}"
            )
        time.sleep(POLL_SECONDS)
        release = client.get(url_path("releases", release["name"]))
    return release


def _names(job: str, model: str | None) -> dict[str, str]:
    """Return the names that a manifest must have. An older cloud names no ``model``."""
    return {"job": model or job, "trained_by": job if model not in (None, job) else ""}


def _create_when_evaluated(client: Any, body: Mapping[str, Any], give_up_at: float) -> Any:
    """Create a release, once the private evaluation that picks its version has ended."""
    said = ""
    while True:
        try:
            return client.post("/releases", body)
        except ControlError as error:
            if error.problem != "evaluation_open" or time.monotonic() >= give_up_at:
                raise
            if str(error) != said:
                sys.stderr.write(f"{printable(said := str(error))}\n")
        time.sleep(POLL_SECONDS)


def _wait_for_end(client: Any, name: str, seconds: float) -> None:
    """Return when a job has completed or was stopped; meanwhile say how it is getting on."""
    from hetertrain_cloud.option_kinds import Section, declarations
    from hetertrain_cloud.options import JobOptions

    if not 0 <= seconds < math.inf:
        raise SettingsError(f"--wait-seconds must be 0 or more, not {seconds:g}")
    declared = declarations(JobOptions).items()
    ends = [n for n, each in declared if each.section == Section.END and each.jobs != "private"]
    give_up_at, said = time.monotonic() + seconds, ""
    while True:
        job = client.get(url_path("jobs", name))
        if job["state"] == "completed" or job["state"] == job["wanted"] == "stopped":
            return
        if not any(map(job["specification"].get, (*ends, "privacy"))):  # A private job always ends.
            raise SettingsError(
                f"{name} has neither {' nor '.join(ends)}, so it does not end: leave out "
                "--wait-seconds to release its best version so far"
            )
        figures = latest_figures(job) or "not evaluated yet"
        status = f"{name} is {job['state']}, {job['nodes_online']} online: {figures}"
        news = printable("; warning: ".join((status, *job.get("warnings", ()))))
        if time.monotonic() >= give_up_at:
            text = f"after {seconds:g} s, {news}; nothing was released. See hetertrain job status"
            raise ControlError("job_not_ended", f"{text} {name}")
        if news != said:
            sys.stderr.write(f"{news}\n")
        said = news
        time.sleep(POLL_SECONDS)


def sign_release(client: Any, a: argparse.Namespace) -> Any:
    """Sign a release that somebody else has created."""
    release = client.get(url_path("releases", a.name))
    _warn_of(release)
    keys, is_shadow = Keys.here().signer(a.publisher), release["origin"].get("is_shadow", False)
    return _sign(client, release, keys, _as_shown(release), is_shadow=is_shadow)


def promote_release(client: Any, a: argparse.Namespace) -> Any:
    """Sign a shadow for use, which begins its rollout."""
    release = client.get(url_path("releases", a.name))
    if release["state"] != "shadow":
        state = release["state"].replace("_", " ")
        raise ControlError("release_not_shadow", f"{a.name} is {state}, and no shadow")
    _warn_of(release)
    shadow = release["shadow"]
    for label, found in {"": shadow, **shadow["groups"]}.items():
        if found["verdict"] in ("worse", "failing") or (not label and found["verdict"] != "better"):
            where = f"where {label}, " * bool(label)
            sys.stderr.write(f"warning: {printable(where + comparison(shadow, found))}\n")
    body = _signature(release, Keys.here().signer(a.publisher), _as_shown(release))
    return client.post(url_path("releases", a.name, "promote"), body | {"share": a.share})


def _as_shown(release: Any) -> dict[str, Any]:
    names = _names(release["job"], release.get("model"))
    return names | {name: release[name] for name in ("version", "watch")}


def _warn_of(release: Any, said: Collection[str] = ()) -> list[str]:
    """Print and return what a publisher should know before signing, unless it was ``said``."""
    warnings = (release["origin"].get("caveat"), *release.get("warnings", ()))
    new = [each for each in warnings if each and each not in said]
    sys.stderr.writelines(f"warning: {printable(each)}\n" for each in new)
    return new


def _sign(
    client: Any, release: Any, keys: Signer, asked: Mapping[str, Any], *, is_shadow: bool
) -> Any:
    body = _signature(release, keys, asked, is_shadow=is_shadow)
    return client.ask("PUT", url_path("releases", release["name"], "signature"), body=body).json()


def _signature(
    release: Any, keys: Signer, asked: Mapping[str, Any], *, is_shadow: bool = False
) -> dict[str, str]:
    """Sign the manifest that the cloud has made, if it is what was ``asked`` for."""
    manifest = Manifest.model_validate_json(release["manifest"])
    for name, value in asked.items():
        if value is not None and getattr(manifest, name) != value:
            raise CredentialError(f"not signed: the manifest's {name} differs from the request")
    signed = signed_release(release["manifest"].encode(), *keys, is_shadow=is_shadow)
    return {
        "publisher": signed.publisher,
        "publishers": base64.b64encode(signed.publishers).decode(),
        "signature": base64.b64encode(signed.signature).decode(),
    }


__getattr__ = forward_names(
    __name__,
    job_requests="CHANGE_DEFAULTS CODE_SECONDS change_job create_job",
    publishers="add_fleet_key add_publisher run_create run_list run_revoke",
    task_package="Prepared prepare",
)
