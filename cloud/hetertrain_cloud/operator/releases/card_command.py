"""``release card``: verifies what made a release, and writes it as JSON and as Markdown."""

import argparse
import json
import sys
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any

from hetertrain_cloud.client import routes
from hetertrain_cloud.client.parsing import as_sent
from hetertrain_cloud.control.releases.create import facts
from hetertrain_cloud.operator.answers import reading_answers
from hetertrain_cloud.operator.calls import print_json
from hetertrain_cloud.operator.releases.proofs import verify
from hetertrain_cloud.operator.releases.publishers import Keys
from hetertrain_cloud.operator.transport import Client
from hetertrain_cloud.text.card_text import markdown
from hetertrain_core.base.errors import CredentialError
from hetertrain_core.base.text import printable
from hetertrain_core.releases.packages.packages import digest_of
from hetertrain_core.storage.files import sha256_of, write_whole
from hetertrain_core.storage.outputs import replacing

if TYPE_CHECKING:
    from hetertrain_cloud.schemas.releases import Proof, ReleaseStory

RECORDS = (
    *("state", "state_at", "reason", "created_by", "created_at", "approved_by", "labels"),
    *("shares", "stages", "vehicles", "good", "unchecked", "worse", "shadow"),
)
"""The keys that a card copies from the release as it was sent. None of them may be missing."""


def card_of(name: str, release: ReleaseStory, proof: Proof, fleet_key: str = "") -> dict[str, Any]:
    """Verify a release's proof, and return its card.

    Args:
        name: the release that was asked for, whatever the cloud calls it.
        release: as ``GET /releases/NAME`` gives it.
        proof: as ``GET /releases/NAME/proof`` gives it.
        fleet_key: the fingerprint of the fleet's key. If it is empty, the card has the fingerprint
            that the proof names, and says that it was not compared.

    Raises:
        CredentialError: the signature is wrong, or a fact is missing or not what was signed.
    """
    keys, promotion = Keys.here(), release.origin.promotion
    proven = verify(proof, name, fleet_key or None)
    manifest = proven.manifest
    is_own_fleet = bool(fleet_key) and fleet_key == keys.fleet_key
    is_revoked = is_own_fleet and keys.has_revoked(proven.publisher, proven.publishers)
    if manifest.facts != (facts.digest_of(proof.facts) if proof.facts else ""):
        raise CredentialError(f"the facts of {name} are not those that were signed")
    try:
        found, num_erased = facts.read(proof.facts)
    except ValueError as error:
        raise CredentialError(f"the facts of {name} cannot be verified: {error}") from error
    accepted, sealed = map(as_sent, release.origin.accepted), found[facts.ABOUT].get("accepted", ())
    return {
        "release": name,
        "digest": digest_of(proven.text),
        "signature": {
            "publisher": proven.publisher,
            "fleet_key": digest_of(proven.publishers.fleet_key),
            "is_fleet_key_known": bool(fleet_key),
            "is_shadow": proven.is_shadow,
            "is_revoked": is_revoked,
        },
        "signed": {
            "manifest": manifest.model_dump(mode="json"),
            "about": found[facts.ABOUT],
            "groups": found[facts.GROUP],
            "contributors": found[facts.CONTRIBUTOR],
            "num_erased": num_erased,
        },
        "records": {key: as_sent(release)[key] for key in RECORDS}
        | {
            "canary": release.canary and as_sent(release.canary),
            "promotion": promotion and as_sent(promotion),
            "accepted": [each for each in accepted if each not in sealed],
        },
        "proof": as_sent(proof),
    }


def _gaps(card: Mapping[str, Any]) -> Iterator[str]:
    """Say what a card leaves unproven."""
    signature, signed = card["signature"], card["signed"]
    if not signature["is_fleet_key_known"]:
        yield (
            "this machine has no fleet key, so anyone may have signed the release. Compare "
            f"{signature['fleet_key']} with your fleet key's fingerprint"
        )
    if signature["is_revoked"]:
        yield f"the key with which {signature['publisher']} signed the release was revoked"
    if not signed["about"]:
        yield "the signature covers only the manifest, and neither code nor contributors"
    if signed["num_erased"]:
        yield f"the cloud has erased {signed['num_erased']:,} of the contributors and groups"


@reading_answers()
def write_card(client: Client, a: argparse.Namespace) -> None:
    """Verify a release, write its card, and say what that leaves unproven."""
    release = client.send(routes.show_release(a.name))
    card = card_of(a.name, release, client.send(routes.show_proof(a.name)), Keys.here().fleet_key)
    code = card["signed"]["about"].get("code")
    if a.code and not code:
        raise CredentialError(
            f"the signature of {a.name} covers no code, as with an installed task or a release "
            "from before 0.6: leave out --code"
        )
    texts = {".json": json.dumps(card, indent=1) + "\n", ".md": markdown(card, release)}
    files = {end: a.directory / f"{a.name}{end}" for end in (*texts, *["-code.zip"] * a.code)}
    with replacing(a.directory, [each.name for each in files.values()], lambda _: False):
        if a.code:
            client.http.download(routes.download_code(a.name).path, archive := files["-code.zip"])
            if sha256_of(archive) != code:
                archive.unlink()
                raise CredentialError(f"the cloud's code of {a.name} is not what was signed")
        for ending, text in texts.items():
            write_whole(files[ending], [text.encode()])
    gaps = list(_gaps(card))
    sys.stderr.writelines(f"warning: {gap}\n" for gap in gaps)
    if caveat := card["signed"]["manifest"]["caveat"]:
        sys.stderr.write(f"warning: {printable(caveat)}\n")
    if a.json:
        print_json(card)
        return
    written, signer = ", ".join(map(str, files.values())), card["signature"]["publisher"]
    verdict = "Could not verify everything" if gaps else f"Verified the signature of {signer}"
    sys.stdout.write(printable(f"{verdict}, and wrote {written}") + "\n")
