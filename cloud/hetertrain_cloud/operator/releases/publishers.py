"""Publishers: their keys on an operator's machine.

The fleet key and publishers' keys are in ``publishers`` beside what ``login`` keeps. None of them
is ever sent anywhere.
"""

import re
from dataclasses import dataclass
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric import ec

from hetertrain_cloud.operator.access.login import login_file
from hetertrain_core.base.errors import CredentialError, FrameError, SettingsError
from hetertrain_core.identity.enrolment import CLAIM_PREFIX
from hetertrain_core.identity.security import load_or_make_key, read_key
from hetertrain_core.protocol.frames import unpack_as
from hetertrain_core.protocol.topics import check_name
from hetertrain_core.releases.messages import Publishers
from hetertrain_core.releases.packages.packages import (
    check_publishers,
    digest_of,
    name_publishers,
    public_bytes,
)
from hetertrain_core.storage.files import write_whole
from hetertrain_core.storage.outputs import set_aside

Signer = tuple[str, ec.EllipticCurvePrivateKey, bytes]
"""A publisher's name and key, and the frame of the list that names it."""


@dataclass(frozen=True, slots=True)
class Keys:
    """The keys of one machine."""

    folder: Path

    @classmethod
    def here(cls) -> Keys:
        """Return those of this machine."""
        return cls(login_file().parent / "publishers")

    @property
    def fleet_key(self) -> str:
        """The fleet key's fingerprint; empty: it is unknown here.

        A machine that only signs, as in a pipeline, has the list without the key that signed it.
        """
        key, listed = self.folder / "fleet.key", self.folder / "publishers.frame"
        if key.exists():
            return digest_of(public_bytes(read_key(key)))
        try:
            return digest_of(unpack_as(Publishers, listed.read_bytes()).fleet_key)
        except FileNotFoundError:
            return ""
        except FrameError as error:
            raise CredentialError(f"{listed} is damaged ({error}): copy it again") from error

    @property
    def names(self) -> list[str]:
        """The publishers of the fleet."""
        return sorted(self._listed()[1])

    @property
    def signed_list(self) -> Publishers | None:
        """This machine's list of publishers, if it has one."""
        path = self.folder / "publishers.frame"
        return check_publishers(path.read_bytes(), self.fleet_key) if path.exists() else None

    def _listed(self) -> tuple[int, dict[str, bytes]]:
        found = self.signed_list
        return (0, {}) if found is None else (found.number, dict(found.keys))

    def _to_change(self) -> tuple[int, dict[str, bytes]]:
        """Return the list, if the next one would be signed by the same fleet key."""
        if self.signed_list is not None and not (self.folder / "fleet.key").exists():
            raise CredentialError(
                f"{self.folder} has no fleet.key, so it can only sign: change the list of "
                "publishers on the machine with that key, and copy publishers.frame here"
            )
        return self._listed()

    def _holds(self, name: str, listed: dict[str, bytes]) -> bool:
        """Tell whether this machine has the very key that a list gives a publisher."""
        path = self.folder / f"{name}.key"
        return name in listed and path.exists() and public_bytes(read_key(path)) == listed[name]

    def has_revoked(self, name: str, then: Publishers) -> bool:
        """Tell whether the key that a publisher has in the list ``then`` was revoked since."""
        return (found := self.signed_list) is not None and found.revokes(name, then)

    def add(self, name: str) -> None:
        """Name a publisher in a new list. A key that the present list lacks is never reused.

        Raises:
            SettingsError: the name is invalid or taken.
        """
        check_name("publisher", name)
        number, keys = self._to_change()
        if not self._holds(name, keys):
            # On macOS and Windows, names that differ only in case would share a file.
            for taken in ("fleet", *keys.keys() - {name}):
                if taken.lower() == name.lower():
                    raise SettingsError(f"the name {name} is taken by {taken}.key: use another one")
            set_aside(self.folder, [f"{name}.key"])
        own = load_or_make_key(self.folder / f"{name}.key")
        self._write(number + 1, keys | {name: public_bytes(own)})

    def remove(self, name: str) -> None:
        """Leave a publisher out of the next list.

        Raises:
            CredentialError: there is none of this name.
        """
        number, keys = self._to_change()
        if keys.pop(name, None) is None:
            raise CredentialError(f"there is no publisher {name}")
        self._write(number + 1, keys)

    def _write(self, number: int, keys: dict[str, bytes]) -> None:
        fleet_key = load_or_make_key(self.folder / "fleet.key")
        write_whole(self.folder / "publishers.frame", (name_publishers(number, keys, fleet_key),))

    def signer(self, name: str | None) -> Signer:
        """Return a publisher who can sign here; None: the only one.

        Raises:
            CredentialError: there is none, or there are several.
        """
        listed = self._listed()[1]
        mine = [each for each in sorted(listed) if (self.folder / f"{each}.key").exists()]
        chosen = name or (mine[0] if len(mine) == 1 else None)
        if chosen is None or chosen not in mine:
            known = ", ".join(mine) or "none: hetertrain publisher create NAME"
            raise CredentialError(f"choose the signer with --publisher; available: {known}")
        if not self._holds(chosen, listed):
            raise CredentialError(
                f"this machine's {chosen}.key was revoked or replaced: copy the current one into "
                f"{self.folder}"
            )
        publishers = (self.folder / "publishers.frame").read_bytes()
        return chosen, read_key(self.folder / f"{chosen}.key"), publishers


def add_fleet_key(token: str) -> str:
    """Let a claim say whose publishers its nodes may trust, if there is a fleet key here.

    Raises:
        CredentialError: the cloud's token does not have exactly four parts. A node would take a
            fifth for the fleet key.
    """
    if not re.fullmatch(rf"{CLAIM_PREFIX}(\.[\w-]+){{2}}\.[0-9a-f]{{64}}", token, re.ASCII):
        raise CredentialError(
            "the cloud's enrolment token is malformed, or names a fleet key, which only your "
            "machine may add. The cloud may be compromised"
        )
    fleet_key = Keys.here().fleet_key
    return f"{token}.{fleet_key}" if fleet_key else token
