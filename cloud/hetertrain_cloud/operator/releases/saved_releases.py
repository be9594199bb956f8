"""``--from``: signs a release from a saved answer of the cloud, for a backend to send the result.

Each function returns a request's body. The file is trusted no more than the cloud is.
"""

import argparse
import json
import sys
from dataclasses import fields
from pathlib import Path

from hetertrain_cloud.client.request import Request
from hetertrain_cloud.client.routes import show_proof, show_release
from hetertrain_cloud.decisions.lifecycle import Phase
from hetertrain_cloud.operator.releases import proofs, release_signatures
from hetertrain_cloud.operator.releases.publishers import Keys
from hetertrain_cloud.operator.releases.release_measuring import check_figures
from hetertrain_cloud.operator.releases.release_terms import ReleaseTerms
from hetertrain_cloud.text.labels import label
from hetertrain_core.base.config import read_text
from hetertrain_core.base.errors import ControlError, SettingsError
from hetertrain_core.base.text import printable


def sign(a: argparse.Namespace) -> dict[str, object]:
    """Sign an unsigned release. Nobody is asked, so the flags must state every term."""
    if a.sample:
        raise SettingsError(
            "--sample downloads the release's files, so it needs the cloud: leave out --from, or "
            f"send your own figures to PUT /api/v1/releases/{a.name}/measurement first"
        )
    typed = {each.name: getattr(a, each.name) for each in fields(ReleaseTerms)}
    if untyped := [f"--{name}" for name, value in typed.items() if value is None]:
        listed = ", ".join(untyped).replace("--shadow", "--shadow or --no-shadow")
        raise SettingsError(f"--from signs only terms that you state: add {listed}")
    signer, terms = Keys.here().signer(a.publisher), ReleaseTerms(**typed)
    release = _saved(show_release(a.name), a.saved, "origin")
    terms.require(ReleaseTerms.shown(release))
    if release.state != Phase.UNSIGNED:
        remedy = ": save it again once it is unsigned" * (release.state == Phase.EXPORTING)
        text = f"{a.name} is {label(release.state)} in {a.saved}{remedy}"
        raise ControlError("release_not_unsigned", text)
    # A cloud that falsely claims the waiver only gets a manifest without metrics signed.
    found, is_waived = release.origin.measurement, release.origin.without_metrics
    check_figures(release, found, terms, a.accept, is_waived=is_waived)
    release_signatures.warn_of(release)
    return release_signatures.first_signature(release, signer, terms, ()) | _options(a, "accept")


def promote(a: argparse.Namespace) -> dict[str, object]:
    """Sign a shadow for use."""
    signer, proven = Keys.here().signer(a.publisher), _proven(a)
    if caveat := proven.manifest.caveat:
        sys.stderr.write(f"warning: {printable(caveat)}\n")
    return release_signatures.promotion(proven, signer) | _options(a, "share", "accept")


def retry(a: argparse.Namespace) -> dict[str, object]:
    """Sign one more canary period of a release."""
    signer = Keys.here().signer(a.publisher)
    return release_signatures.retry(_proven(a), signer)


SIGNERS = {"sign": sign, "promote": promote, "retry": retry}
"""By the command's second word."""


def _options(a: argparse.Namespace, *names: str) -> dict[str, object]:
    return {name: value for name in names if (value := getattr(a, name)) not in (None, [], ())}


def _proven(a: argparse.Namespace) -> proofs.Proven:
    proof = _saved(show_proof(a.name), a.saved, "signature")
    return proofs.verify(proof, a.name, Keys.here().fleet_key)


def _saved[T](request: Request[T], file: Path, own_field: str) -> T:
    """Read the answer to a request from a file. Only the right answer has ``own_field``."""
    wrong = f"{file} is not the answer to GET /api/v1{request.path}"
    try:
        answer = json.loads(read_text(file, "the saved answer"))
    except (ValueError, RecursionError) as error:
        raise SettingsError(f"{wrong}: it is not JSON") from error
    if not isinstance(answer, dict) or own_field not in answer:
        detail = answer.get("detail") if isinstance(answer, dict) else None
        raise SettingsError(wrong + f", but a refusal: {printable(str(detail))}" * bool(detail))
    return request.parse(answer)
