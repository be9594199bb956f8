"""``release card``: verifies what made a release, and writes it as JSON and as Markdown."""

from __future__ import annotations

import argparse
import base64
import json
import sys
from pathlib import Path
from typing import Any

from hetertrain.core.frames import unpack_as
from hetertrain.errors import CredentialError
from hetertrain.ota.messages import Publishers, Release
from hetertrain.ota.packages import check_release, digest_of
from hetertrain.ota.release import Manifest
from hetertrain.storage.files import sha256_of, write_whole
from hetertrain.storage.outputs import replacing
from hetertrain.text import printable
from hetertrain.url_paths import url_path
from hetertrain_cloud.control.ota import facts
from hetertrain_cloud.operator.calls import Row, argument, command, print_json
from hetertrain_cloud.operator.publishers import Keys
from hetertrain_cloud.text.card_text import markdown

RECORDS = (
    *("state", "state_at", "reason", "created_by", "created_at", "approved_by", "labels"),
    *("shares", "stages", "vehicles", "good", "unchecked", "worse", "shadow"),
)


def card_of(release: Row, proof: Row, fleet_key: str = "") -> dict[str, Any]:
    """Verify a release's proof, and return its card.

    Args:
        release: as ``GET /releases/NAME`` gives it.
        proof: as ``GET /releases/NAME/proof`` gives it.
        fleet_key: the fingerprint of the fleet's key. If it is empty, the card has the fingerprint
            that the proof names, and says that it was not compared.

    Raises:
        CredentialError: the signature is wrong, or a fact is not what was signed.
    """
    text = proof["manifest"].encode()
    signed = Release(
        manifest=text,
        publisher=proof["publisher"],
        publishers=base64.b64decode(proof["publishers"]),
        signature=base64.b64decode(proof["signature"]),
    )
    named_key = digest_of(unpack_as(Publishers, signed.publishers).fleet_key)
    check_release(signed, fleet_key or named_key, is_shadow=proof["is_shadow"])
    manifest = Manifest.model_validate_json(text)
    if (name := f"{manifest.job}-{manifest.number}") != release["name"]:
        raise CredentialError(f"the signed manifest is that of {name}, not of {release['name']}")
    if manifest.facts != (facts.digest_of(proof["facts"]) if proof["facts"] else ""):
        raise CredentialError(f"the facts of {name} are not those that were signed")
    try:
        found, num_erased = facts.read(proof["facts"])
    except ValueError as error:
        raise CredentialError(f"the facts of {name} are malformed: {error}") from error
    return {
        "release": name,
        "digest": digest_of(text),
        "signature": {
            "publisher": signed.publisher,
            "fleet_key": named_key,
            "is_fleet_key_known": bool(fleet_key),
            "is_shadow": proof["is_shadow"],
        },
        "signed": {
            "manifest": manifest.model_dump(mode="json"),
            "about": found[facts.ABOUT],
            "groups": found[facts.GROUP],
            "contributors": found[facts.CONTRIBUTOR],
            "num_erased": num_erased,
        },
        "records": {key: release[key] for key in RECORDS}
        | {"promotion": release["origin"]["promotion"]},
        "proof": proof,
    }


def _write_card(client: Any, a: argparse.Namespace) -> None:
    path = url_path("releases", a.name)
    card = card_of(client.get(path), client.get(f"{path}/proof"), Keys.here().fleet_key)
    texts = {".json": json.dumps(card, indent=1) + "\n", ".md": markdown(card)}
    files = {
        end: a.directory / f"{card['release']}{end}" for end in (*texts, *["-code.zip"] * a.code)
    }
    with replacing(a.directory, [each.name for each in files.values()], lambda _: False):
        for ending, text in texts.items():
            write_whole(files[ending], [text.encode()])
        if a.code:
            client.download(f"{path}/code", archive := files["-code.zip"])
            if (code := card["signed"]["about"].get("code")) and sha256_of(archive) != code:
                archive.unlink()
                raise CredentialError(f"the cloud's code of {a.name} is not what was signed")
    if a.json:
        print_json(card)
    else:
        written = ", ".join(map(str, files.values()))
        signer = card["signature"]["publisher"]
        sys.stdout.write(
            printable(f"Verified the signature of {signer}, and wrote {written}") + "\n"
        )


CARD_COMMAND = command(
    "release card",
    "verify what made a release, and write it as JSON and Markdown",
    _write_card,
    argument("name", help="the release's name, as driving-3"),
    argument("--directory", type=Path, default=Path(), help="where to write the files (here)"),
    argument("--code", action="store_true", help="also download the task's code, as a ZIP archive"),
)
