"""Keeps the list of publishers that tells vehicles of a revocation.

Only vehicles know which fleet key is theirs. The cloud merely keeps a list from being replaced by
one that they would refuse.
"""

from sqlalchemy import select
from sqlalchemy.orm import Session as Transaction

from hetertrain_cloud.control.db.audit import Change
from hetertrain_cloud.control.db.problems import ProblemError, conflict
from hetertrain_cloud.control.db.publisher_tables import ListOfPublishers
from hetertrain_core.base.errors import HetertrainError
from hetertrain_core.protocol.frames import pack, unpack_as
from hetertrain_core.releases.messages import Publishers
from hetertrain_core.releases.packages.packages import check_publishers, digest_of

BYTES_MAX = 16 << 10
"""Enough for 100 publishers. Every assignment carries the list."""


def announced(transaction: Transaction) -> bytes:
    """Return the list's frame, which is empty until a publisher is revoked."""
    return transaction.scalar(select(ListOfPublishers.frame)) or b""


def announce(change: Change, frame: bytes, *, may_change_key: bool) -> None:
    """Store a list for all vehicles. Storing it again changes nothing.

    Raises:
        ProblemError: 422, it is too large or its signature is invalid; 409, the stored list is as
            new, or has another fleet key.
    """
    if len(frame) > BYTES_MAX:
        text = f"the list of publishers has over {BYTES_MAX} bytes: revoke those that are unused"
        raise ProblemError(422, "request_invalid", text)
    try:
        fleet_key = digest_of(unpack_as(Publishers, frame).fleet_key)
        listed = check_publishers(frame, fleet_key)
    except HetertrainError as error:
        raise ProblemError(422, "signature_invalid", str(error)) from error
    if (row := change.transaction.get(ListOfPublishers, 1, with_for_update=True)) is None:
        change.transaction.add(ListOfPublishers(id=1, frame=pack(listed)))
    elif (held := unpack_as(Publishers, row.frame)) == listed:
        return
    elif held.fleet_key != listed.fleet_key and not may_change_key:
        text = "the cloud's list of publishers has another fleet key: only an admin may replace it"
        raise conflict("fleet_key_differs", text)
    elif held.fleet_key == listed.fleet_key and listed.number <= held.number:
        text = (
            "another machine has announced a list that is at least as new: copy its "
            "publishers.frame, and revoke the publisher again"
        )
        raise conflict("publishers_outdated", text)
    else:
        row.frame = pack(listed)
    after = {"number": listed.number, "names": sorted(listed.keys)}
    change.record("publishers_announced", "publishers", fleet_key, after=after)
