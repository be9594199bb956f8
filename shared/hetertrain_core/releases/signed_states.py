"""A vehicle's signature over the states of its releases. This module does no IO.

The signature is one more ``ReleaseState`` in the heartbeat. Heartbeats do not repeat a state's
comparison, so the optional parts are signed through their digests, and the rest can be verified
without them.
"""

import hashlib
from base64 import b64decode, b64encode
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from math import inf
from typing import Any

import msgpack

from hetertrain_core.identity.signing import Sign, SignaturePendingError
from hetertrain_core.protocol.messages import RELEASES_MAX, SIGNATURE_STATE, ReleaseState
from hetertrain_core.releases.record import REFRESH_SECONDS

States = tuple[ReleaseState, ...]
_OPTIONAL: dict[str, Any] = {"codes": 0, "recent": b"", "metrics": {}}
"""The fields that may be missing on arrival, with the values that they then have."""
_DIGEST_BYTES = 12


@dataclass(frozen=True, slots=True)
class SignedStates:
    """The states that a valid signature covers."""

    states: States
    signed_at: int
    """The vehicle's time, in seconds since 1970."""
    lacks_recent: bool
    """Whether the signature also covers windows or comparisons that ``states`` lacks."""


def without_signature(states: Sequence[ReleaseState]) -> States:
    """Return the entries of ``NodeState.releases`` that are about a release."""
    return tuple(each for each in states if each.state != SIGNATURE_STATE)


def with_signature(node: str, states: Sequence[ReleaseState], at: int, sign: Sign) -> States:
    """Return the states, followed by their signature. ``at`` is in seconds since 1970.

    Raises:
        SignaturePendingError: the key is slow; call again with the same arguments.
    """
    states = states[: 2 * RELEASES_MAX - 1]
    digests = b"".join(_digest(node, at, states, name) for name in _OPTIONAL if states)
    signature, _ = sign(_covered(node, at, states, digests))
    release, why = b64encode(digests).decode(), b64encode(signature).decode()
    return (*states, ReleaseState(release=release, state=SIGNATURE_STATE, why=why, reports=at))


def verified(
    node: str, releases: Sequence[ReleaseState], is_signed: Callable[[bytes, bytes], bool]
) -> SignedStates | None:
    """Return what a vehicle has signed of its releases, or None without a valid signature.

    Args:
        node: the vehicle's name.
        releases: ``NodeState.releases`` as it has arrived.
        is_signed: tells whether the vehicle's key has signed some bytes, given the signature.
    """
    if not releases or releases[-1].state != SIGNATURE_STATE:
        return None
    *states, entry = releases
    try:
        digests, signature = b64decode(entry.release), b64decode(entry.why)
    except ValueError:
        return None
    if not is_signed(_covered(node, entry.reports, states, digests), signature):
        return None
    missing = {
        name: empty
        for index, (name, empty) in enumerate(_OPTIONAL.items())
        if not digests.startswith(_digest(node, entry.reports, states, name), index * _DIGEST_BYTES)
    }
    kept = [replace(each, **missing) for each in states] if missing else states
    return SignedStates(tuple(kept), entry.reports, "recent" in missing)


def _digest(node: str, at: int, states: Sequence[ReleaseState], name: str) -> bytes:
    values = [getattr(each, name) for each in states]
    if name == "metrics":  # The receiver reads a whole number as a float.
        values = [{key: float(value) for key, value in each.items()} for each in values]
    return hashlib.blake2b(msgpack.packb((node, at, values)), digest_size=_DIGEST_BYTES).digest()


def _covered(node: str, at: int, states: Sequence[ReleaseState], digests: bytes) -> bytes:
    fixed = [(s.release, s.state, s.why, s.is_good, s.reports) for s in states]
    return f"hetertrain ReleaseState {node}\n".encode() + bytes(msgpack.packb((at, fixed, digests)))


class StateSigner:
    """Signs a vehicle's states whenever they change, without waiting for a slow key."""

    def __init__(self, node: str, sign: Sign | None = None) -> None:
        """While ``sign`` is None, the states stay unsigned."""
        self._node, self.sign = node, sign
        self._wanted: tuple[States, int] | None = None
        """The states that are being signed, or were signed last, and their time."""
        self._signed: States = ()
        self._is_pending = False
        self._figures_at = -inf

    def signed(self, states: States, wall_seconds: float, now: float) -> States:
        """Return ``NodeState.releases``: these states, or earlier ones until the key has signed."""
        if self.sign is None:
            return states
        if self._wanted is None or (not self._is_pending and self._is_due(states, now)):
            self._wanted, self._is_pending = (states, max(0, int(wall_seconds))), True
        if self._is_pending:
            try:
                self._signed = with_signature(self._node, *self._wanted, self.sign)
                self._is_pending = False
            except SignaturePendingError:
                self._figures_at = now + REFRESH_SECONDS  # Figures must not keep a TPM busy.
        return self._signed

    def _is_due(self, states: States, now: float) -> bool:
        before = self._wanted[0] if self._wanted else ()
        old, new = (
            [(s.release, s.state, s.is_good, s.recent) for s in each] for each in (before, states)
        )
        return old != new or (states != before and now >= self._figures_at)
