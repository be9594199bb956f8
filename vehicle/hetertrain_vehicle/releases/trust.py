"""Whose code and models a vehicle takes: those of publishers whom the fleet key names and the owner
accepts.
"""

from collections.abc import Sequence
from contextlib import suppress
from fnmatch import fnmatch
from pathlib import Path
from typing import TYPE_CHECKING

from hetertrain_core.base.errors import CredentialError, StoreError
from hetertrain_core.base.reasons import opted_out
from hetertrain_core.protocol.frames import carries
from hetertrain_core.releases.messages import Publishers, Release, TaskPackage
from hetertrain_core.storage.files import reserved_temporary, write_whole
from hetertrain_core.storage.notes import seal, unseal
from hetertrain_vehicle.settings import VehicleSettings

if TYPE_CHECKING:
    from hetertrain_core.releases.packages.packages import PackageFile

SEALED = ".sealed"
SIGNER = ".signer"
"""Beside an installed package, it names the fleet key and the publisher that were verified."""
FLEET = ".fleet"
"""Names the fleet key that the stored number belongs to: each key counts its lists from 1."""
ANNOUNCED = "publishers.frame"
"""The newest list that an assignment has brought. It leaves the stored number as it is, so that
the remaining publishers' packages and releases stay valid."""


def check_trust(
    signed: TaskPackage | PackageFile | Release,
    settings: VehicleSettings,
    *,
    is_shadow: bool = False,
    retry: int = 0,
    was_accepted: bool = False,
    assigned: Sequence[bytes] = (),
) -> None:
    """Insist on a signature that counts here, by the newest list of publishers that was seen. A
    release that ``is_shadow`` or a ``retry`` must be signed as one. A package that
    ``was_accepted`` may have an older list.
    A list among the ``assigned`` frames counts even if it could not be stored.

    Raises:
        CredentialError: there is none.
        StoreError: the disk is full or broken.
    """
    # Its library takes 7 MiB, which an agent without certificates never needs.
    from hetertrain_core.releases.packages.packages import check_package, check_release

    fleet_key, known = settings.fleet_key or "", settings.directory / "publishers"
    if isinstance(signed, Release):
        publishers = check_release(signed, fleet_key, is_shadow=is_shadow, retry=retry)
    else:
        publishers = check_package(signed, fleet_key)
    newest, is_intact = _newest(known, fleet_key)
    if publishers.number < newest and not was_accepted:
        raise CredentialError("its list of publishers is outdated")
    announced = () if was_accepted else _announced(settings, assigned)
    if any(each.revokes(signed.publisher, publishers) for each in announced):
        raise CredentialError(f"its publisher {signed.publisher} has been revoked")
    if not _accepts(settings, signed.publisher):
        raise CredentialError(
            opted_out(f"its owner does not accept the publisher {signed.publisher}")
        )
    if publishers.number > newest or not is_intact:
        text = str(max(publishers.number, newest))
        try:
            write_whole(known.with_suffix(SEALED), (seal(text).encode(),))
            write_whole(known, (text.encode(),))
            write_whole(known.with_suffix(FLEET), (seal(fleet_key).encode(),))
        except StoreError:
            if publishers.number > newest:  # A mere repair can wait.
                raise


def keep_publishers(frame: bytes, settings: VehicleSettings) -> None:
    """Store the list of publishers from an assignment, if it is newer than the stored one.

    Raises:
        CredentialError: the fleet key has not signed it, or it is older.
        StoreError: the disk is full or broken.
    """
    from hetertrain_core.releases.packages.packages import (
        check_publishers,  # late, as in check_trust
    )

    number = check_publishers(frame, settings.fleet_key or "").number
    newest = max((each.number for each in _announced(settings)), default=-1)
    if number < newest:
        raise CredentialError("the list of publishers is outdated")
    if number > newest:
        write_whole(settings.directory / ANNOUNCED, (frame,))


def _announced(settings: VehicleSettings, assigned: Sequence[bytes] = ()) -> list[Publishers]:
    """Return the stored list and the assigned ones, as far as the fleet key has signed them."""
    from hetertrain_core.releases.packages.packages import (
        check_publishers,  # late, as in check_trust
    )

    frames, found = {frame for frame in assigned if carries(frame, Publishers)}, []
    with suppress(OSError):
        frames.add((settings.directory / ANNOUNCED).read_bytes())
    for frame in frames:
        with suppress(CredentialError):
            found.append(check_publishers(frame, settings.fleet_key or ""))
    return found


def record_signer(code: Path, publisher: str, settings: VehicleSettings) -> None:
    """Record who has signed the package in the folder ``code``; raises ``StoreError``."""
    write_whole(
        code.with_suffix(SIGNER),
        (f"{settings.fleet_key} {publisher}".encode(),),
        reserved_temporary(code),
    )


def is_still_trusted(code: Path, settings: VehicleSettings) -> bool:
    """Tell whether the owner still accepts an installed package's fleet key and publisher."""
    try:
        record = code.with_suffix(SIGNER).read_text(encoding="ascii", errors="replace")
    except FileNotFoundError:
        # A package stored by 0.6.0 has no record. Only an owner who restricts the publishers pays
        # for a second download.
        with suppress(StoreError):
            record_signer(code, "", settings)
        return _accepts(settings, "")
    except OSError:
        return False
    fleet_key, _, publisher = record.partition(" ")
    return fleet_key == settings.fleet_key and _accepts(settings, publisher)


def _accepts(settings: VehicleSettings, publisher: str) -> bool:
    return any(fnmatch(publisher, pattern) for pattern in settings.accept_publishers)


def _newest(known: Path, fleet_key: str) -> tuple[int, bool]:
    """Return the number of the newest list, and whether all of its files say so. The sealed one
    counts: a flipped bit in the plain one could lock all publishers out.
    """
    plain = sealed = fleet = None
    with suppress(OSError, ValueError):
        fleet = unseal(known.with_suffix(FLEET).read_text(encoding="ascii"))
    if fleet not in (None, fleet_key):
        return 0, False
    with suppress(OSError, ValueError):
        plain = int(known.read_text(encoding="ascii"))
    with suppress(OSError, ValueError):
        sealed = int(unseal(known.with_suffix(SEALED).read_text(encoding="ascii")) or "")
    return sealed or plain or 0, sealed == plain and fleet is not None
