"""From a vector to a report: clip, quantise, mask, and seal the mask's seed with HPKE (RFC 9180).

The envelope binds plan, vehicle and number, and not the masked vector. The key holder never sees
that vector, and whatever the cloud adds to it, it could as well add to the result.
"""

import secrets
from functools import cache
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import ArrayLike, NDArray

from hetertrain_core.base.errors import PrivacyError
from hetertrain_core.privacy.plan import LEVELS, PrivacyPlan
from hetertrain_core.privacy.reports import WORD, Envelope, Report

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
    from cryptography.hazmat.primitives.hpke import Suite

LABEL = b"hetertrain privacy envelope 1\n"
SEED_BYTES = 32


def quantise(values: ArrayLike, clip: float) -> NDArray[np.int64]:
    """Clip a vector to the norm ``clip``, scale that to ``LEVELS``, and truncate towards zero.

    The result's norm is at most ``LEVELS`` for any input. NaN or infinity gives zeros, not an
    error: whether a report is sent must not depend on the data.
    """
    with np.errstate(all="ignore"):
        vector = np.array(values, np.float64).ravel()  # A copy: a trainer may share the original.
        peak = float(np.maximum(vector.max(initial=0.0), -vector.min(initial=0.0)))
        if not 0 < peak < np.inf:
            return np.zeros(vector.size, np.int64)
        # Divided by the peak first, since the squares may overflow.
        squares = vector / peak
        norm = float(np.sqrt(np.square(squares, out=squares).sum()))
        del squares
        for divisor in (peak, norm) if peak * norm > clip else (clip,):
            vector /= divisor
    vector *= LEVELS
    levels = vector.astype(np.int64)
    # The guarantee rests on this check in integers, not on the floats above.
    is_bounded = levels.min() >= -LEVELS and levels.max() <= LEVELS and levels @ levels <= LEVELS**2
    return levels if is_bounded else np.zeros_like(levels)


def make_report(plan: PrivacyPlan, node: str, number: int, values: ArrayLike) -> Report:
    """Return the report of a vector of shape ``(size,)``, with a fresh mask.

    This charges no budget: a vehicle reports through its ``PrivacyBudget``.

    Raises:
        PrivacyError: ``size``, or ``malformed`` if the plan's public key is unusable.
    """
    from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PublicKey

    levels = quantise(values, plan.terms.clip)
    if levels.size != plan.terms.size:
        raise PrivacyError("size", f"the plan has {plan.terms.size} values, not {levels.size}")
    seed = secrets.token_bytes(SEED_BYTES)
    try:
        key = X25519PublicKey.from_public_bytes(plan.public_key)
        sealed = _suite().encrypt(seed, key, info=_info(plan, node, number))
    except Exception as error:  # A point of low order: the library has no documented error for it.
        raise PrivacyError("malformed", "the plan's public key is unusable") from error
    masked = levels.astype(WORD)
    masked += mask_of(seed, levels.size)
    envelope = Envelope(node=node, number=number, sealed=sealed)
    return Report(plan=plan.digest, envelope=envelope, masked=masked.tobytes())


def blank_batch(plan: PrivacyPlan) -> list[Report]:
    """Return the smallest batch of zeros, under new names that begin with ``blank-``.

    Its sum is the batch's noise alone. Anybody can seal such reports, and ε already allows for it.
    """
    prefix, zeros = f"blank-{secrets.token_hex(8)}", np.zeros(plan.terms.size)
    return [make_report(plan, f"{prefix}-{n}", 1, zeros) for n in range(plan.terms.batch_min)]


def open_envelope(plan: PrivacyPlan, envelope: Envelope, key: X25519PrivateKey) -> bytes:
    """Return the seed in an envelope; empty: it was not sealed for this plan, node and number."""
    from cryptography.exceptions import InvalidTag

    info = _info(plan, envelope.node, envelope.number)
    try:
        seed = _suite().decrypt(envelope.sealed, key, info=info)
    except InvalidTag, ValueError:
        return b""
    return seed if len(seed) == SEED_BYTES else b""


def mask_of(seed: bytes, size: int) -> NDArray[np.uint32]:
    """Return the first ``size`` words of a seed's AES-256-CTR stream; read-only."""
    from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

    stream = Cipher(algorithms.AES256(seed), modes.CTR(bytes(16))).encryptor()
    return np.frombuffer(stream.update(bytes(WORD.itemsize * size)), WORD)


def _info(plan: PrivacyPlan, node: str, number: int) -> bytes:
    return LABEL + bytes.fromhex(plan.digest) + number.to_bytes(4, "big") + node.encode()


@cache
def _suite() -> Suite:
    from cryptography.hazmat.primitives import hpke

    return hpke.Suite(hpke.KEM.X25519, hpke.KDF.HKDF_SHA256, hpke.AEAD.AES_128_GCM)
