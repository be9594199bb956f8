"""The key holder itself: signs plans, and opens each report at most once.

Whatever the cloud sends, a vehicle's name enters at most ``reports`` batches of a plan, ``gap``
apart, and every answer has noise that no other answer has. Ledger, noise state and answer are
committed together before the answer leaves. A refusal changes nothing, and depends only on
ciphertexts and earlier batches, so it says nothing about any vehicle's data.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import msgpack
import numpy as np
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from numpy.typing import NDArray

from hetertrain_cloud.key_holder.book import Book, BookEntry, KeptReply, StoredReply
from hetertrain_cloud.key_holder.noise import Noise, check_sampler, secure_noise
from hetertrain_core.base.errors import LedgerError, PrivacyError
from hetertrain_core.identity.security import public_digest, utc_now
from hetertrain_core.privacy import plan as plans
from hetertrain_core.privacy import reports
from hetertrain_core.privacy.accounting import DELTA, epsilon_of
from hetertrain_core.privacy.masking import mask_of, open_envelope
from hetertrain_core.privacy.plan import (
    BATCH_MAX,
    BATCH_MIN,
    LEVELS,
    PlanBody,
    PrivacyPlan,
    Terms,
    read_plan,
)
from hetertrain_core.privacy.records import Signed, sha256
from hetertrain_core.privacy.reports import (
    WORD,
    Answer,
    AnswerBody,
    BatchError,
    Envelope,
    Reason,
    RefusedEnvelope,
    batch_digest,
    read_answer,
)
from hetertrain_core.storage.ledger import LedgerStore, part_name

OPEN_PLANS_MAX, ENDED_PLANS_KEPT = 64, 1024
REPLIES_KEPT = 16
"""Per plan. An older batch is refused as used."""
VEHICLES_MAX = 1 << 18
"""Per plan."""

Used = dict[str, tuple[int, int]]


@dataclass(frozen=True, slots=True, kw_only=True)
class PlanLimits:
    """Which plans a key holder serves."""

    max_epsilon: float | None = None
    """Of each plan; None: any, and plans without noise too."""
    delta: float = DELTA
    """Its own: at a δ of the cloud's choice, any noise would pass."""
    batch_min: int = BATCH_MIN

    def check(self, terms: Terms) -> None:
        """Raise ``PrivacyError`` (``terms_refused``) for terms beyond these limits."""
        if terms.batch_min < self.batch_min:
            text = f"batches of {self.batch_min} or more, not {terms.batch_min}"
            raise PrivacyError("terms_refused", f"the key holder opens only {text}")
        epsilon = epsilon_of(terms.mu(), self.delta)
        if self.max_epsilon is not None and epsilon > self.max_epsilon:
            text = f"ε = {self.max_epsilon:g} at δ = {self.delta:g}; the plan has {epsilon:.6g}"
            raise PrivacyError("terms_refused", f"the key holder allows {text}")


class KeyHolder:
    """A ``KeyHolderPort`` in this process. Several processes may use the same ledger."""

    def __init__(
        self,
        store: LedgerStore,
        limits: PlanLimits | None = None,
        *,
        noise: Noise = secure_noise,
        identity: ec.EllipticCurvePrivateKey | None = None,
    ) -> None:
        """Verify the whole ledger, or begin one with ``identity`` (None: a new signing key).

        ``noise`` is for tests and simulations; no setting may reach it.

        Raises:
            LedgerError: the ledger is damaged, missing or rolled back.
            StoreError: the disk fails.
        """
        self._store, self._limits, self._noise = store, limits or PlanLimits(), noise
        with store.locked():
            if not store.read():
                key = identity or ec.generate_private_key(ec.SECP256R1())
                store.commit(Book(signing_key=_encoded(key)).encode())
            book = self._read()
            for name in book.parts:
                store.part(name)
            store.sweep(book.parts)
        self._identity = book.signing_key
        self.signing_key = _signing_key(book)
        self.fingerprint = public_digest(self.signing_key.public_key())
        """What owners pin."""

    def make_plan(self, terms: Terms) -> PrivacyPlan:
        """Sign terms with a fresh key, or return the plan that was signed for them before."""
        terms = Terms.decode(terms.encode())  # A copy with changes was never validated.
        self._limits.check(terms)
        if terms.noise_multiplier and self._noise is secure_noise:
            check_sampler()
        identity = sha256(terms.scope.encode() + terms.instance.encode())
        with self._store.locked():
            book = self._own_book()
            for entry in book.entries:
                if entry.identity == identity:
                    return _same_plan(entry, terms)
            if sum(not entry.is_ended for entry in book.entries) >= OPEN_PLANS_MAX:
                raise PrivacyError("too_many_plans", f"{OPEN_PLANS_MAX} plans are open: end one")
            key = X25519PrivateKey.generate()
            signer = self.signing_key.public_key().public_bytes(
                serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo
            )
            public_key, secret = key.public_key().public_bytes_raw(), key.private_bytes_raw()
            body = PlanBody(terms=terms, public_key=public_key, signer=signer)
            plan = read_plan(Signed.of(plans.LABEL, body, self.signing_key).encode())
            entry = BookEntry(
                digest=plan.digest,
                plan=plan.encoded,
                identity=identity,
                signed_at=f"{utc_now():%FT%TZ}",
                key_part=part_name(secret),
            )
            self._commit(book, entry, [secret])
        return plan

    def plan(self, digest: str) -> PrivacyPlan:
        """Return a plan that it has signed.

        Raises:
            PrivacyError: ``plan_unknown``.
        """
        with self._store.locked():
            return read_plan(_entry(self._own_book(), digest).plan)

    def open(
        self,
        plan: PrivacyPlan,
        envelopes: Sequence[Envelope],
        *,
        seen: int = 0,
        left_out: Sequence[RefusedEnvelope] = (),
    ) -> Answer:
        """Answer a batch with the sum of its masks minus noise; see ``KeyHolderPort``."""
        if len(envelopes) + len(left_out) > BATCH_MAX:
            raise PrivacyError("batch_large", f"a batch has {BATCH_MAX} reports at most")
        batch = batch_digest(envelopes)
        original = batch_digest([*envelopes, *(each.envelope for each in left_out)])
        with self._store.locked():
            entry = _entry(self._own_book(), plan.digest)
            plan = read_plan(entry.plan)
            if answer := self._earlier_answer(entry, plan, batch, seen):
                return answer
            self._limits.check(plan.terms)  # They may be stricter than when it was signed.
            key = X25519PrivateKey.from_private_bytes(self._store.part(entry.key_part))
            seeds = {envelope: open_envelope(plan, envelope, key) for envelope in envelopes}
            _admit(plan.terms, entry.batches + 1, self._used(entry), envelopes, seeds)
        # Other plans need not wait for this, which takes most of the time.
        masks, fresh = self._masks_and_noise(plan.terms, list(seeds.values()))
        with self._store.locked():
            book = self._own_book()
            entry = _entry(book, plan.digest)
            if answer := self._earlier_answer(entry, plan, batch, seen):
                return answer
            used = self._used(entry)
            _admit(plan.terms, entry.batches + 1, used, envelopes, seeds)
            noise, state = self._correlate(entry, plan.terms, fresh)
            entry, counts = _spend(entry, used, envelopes)
            answer = self._sign(entry, plan, batch, masks - noise.astype(WORD))
            reply = StoredReply(answer=answer.encoded, left_out=tuple(left_out)).encode()
            kept = KeptReply(batch=batch, original=original, part=part_name(reply))
            replies = (*entry.replies, kept)[-REPLIES_KEPT:]
            noise_part = part_name(state) if state else ""
            entry = entry.model_copy(update={"replies": replies, "noise_part": noise_part})
            if entry.batches == plan.terms.batches:
                entry = entry.without_secrets()
            self._commit(book, entry, [reply, counts, state])
        return answer

    def end(self, plan: PrivacyPlan) -> None:
        """Delete a plan's key, noise state and answers. An unknown plan has none."""
        with self._store.locked():
            book = self._own_book()
            for entry in book.entries:
                if entry.digest == plan.digest:
                    ended = {"is_ended": True, "replies": ()}
                    self._commit(book, entry.without_secrets().model_copy(update=ended), [])

    def _earlier_answer(
        self, entry: BookEntry, plan: PrivacyPlan, batch: str, seen: int
    ) -> Answer | None:
        """Return the stored answer to a batch; None: it is new, and the plan still takes one."""
        if seen > entry.batches:
            text = f"the cloud has received batch {seen}, but the ledger ends at {entry.batches}"
            raise PrivacyError("ledger_behind", f"{text}: it was rolled back, so end the plan")
        for kept in entry.replies:
            if batch in (kept.batch, kept.original):
                reply = StoredReply.decode(self._store.part(kept.part))
                if batch != kept.batch:
                    raise BatchError(reply.left_out)
                return read_answer(plan, reply.answer)
        if not entry.key_part:
            raise PrivacyError("plan_ended", f"the plan has ended after {entry.batches} batches")
        return None

    def _used(self, entry: BookEntry) -> Used:
        if not entry.used_part:
            return {}
        used: Used = msgpack.unpackb(self._store.part(entry.used_part), use_list=False)
        return used

    def _masks_and_noise(
        self, terms: Terms, seeds: Sequence[bytes]
    ) -> tuple[NDArray[np.uint32], NDArray[np.int64]]:
        masks = np.zeros(terms.size, WORD)
        for seed in seeds:
            masks += mask_of(seed, terms.size)
        if not terms.noise_multiplier:
            return masks, np.zeros(terms.size, np.int64)
        return masks, self._noise(terms.size, terms.noise_multiplier * LEVELS)

    def _correlate(
        self, entry: BookEntry, terms: Terms, fresh: NDArray[np.int64]
    ) -> tuple[NDArray[np.int64], bytes]:
        """Return the batch's noise, and the state to keep; empty: the noise is independent."""
        if terms.correlation is None:
            return fresh, b""
        state = np.zeros((len(terms.correlation.buffers), terms.size))
        if entry.batches:
            state[:] = np.frombuffer(self._store.part(entry.noise_part), "<f8").reshape(state.shape)
        noise, following = terms.correlation.step(state, fresh)
        return noise, following.astype("<f8").tobytes()

    def _sign(
        self, entry: BookEntry, plan: PrivacyPlan, batch: str, values: NDArray[Any]
    ) -> Answer:
        body = AnswerBody(
            plan=plan.digest,
            batch=batch,
            number=entry.batches,
            most_reports=entry.most_reports,
            vehicles=entry.vehicles,
            values=values.astype(WORD).tobytes(),
        )
        return read_answer(plan, Signed.of(reports.LABEL, body, self.signing_key).encode())

    def _read(self) -> Book:
        return _decode(self._store.read())

    def _own_book(self) -> Book:
        book = self._read()
        if book.signing_key != self._identity:
            raise LedgerError("the privacy ledger was replaced by another key holder's")
        return book

    def _commit(self, book: Book, changed: BookEntry, parts: Sequence[bytes]) -> None:
        entries = [*(each for each in book.entries if each.digest != changed.digest), changed]
        forgotten = {each.digest for each in [e for e in entries if e.is_ended][:-ENDED_PLANS_KEPT]}
        kept = tuple(each for each in entries if each.digest not in forgotten)
        book = book.model_copy(update={"entries": kept})
        names = book.parts
        self._store.commit(book.encode(), [part for part in parts if part_name(part) in names])
        self._store.sweep(names)


def describe_ledger(store: LedgerStore, delta: float) -> dict[str, Any] | None:
    """Return a ledger's fingerprint and plans, with ε at ``delta``; None: there is no ledger.

    Raises:
        StoreError: it cannot be read, or is damaged.
    """
    with store.locked():
        content = store.read()
        if not content:
            return None
        book = _decode(content)
        for name in book.parts:
            store.part(name)
    entries = sorted(book.entries, key=lambda entry: entry.signed_at)
    return {
        "fingerprint": public_digest(_signing_key(book).public_key()),
        "delta": delta,
        "plans": [entry.describe(delta) for entry in entries],
    }


def read_signing_key(store: LedgerStore) -> ec.EllipticCurvePrivateKey | None:
    """Return the key that signs a ledger's plans, and opens no report; None: there is no ledger.

    Raises:
        StoreError: it cannot be read, or is damaged.
    """
    with store.locked():
        content = store.read()
    return _signing_key(_decode(content)) if content else None


def _admit(
    terms: Terms,
    batch_number: int,
    used: Used,
    envelopes: Sequence[Envelope],
    seeds: dict[Envelope, bytes],
) -> None:
    """Raise unless all envelopes may be opened together. A bad one never displaces a good one."""
    gap = 1 if terms.correlation is None else terms.correlation.gap
    refusals, admitted, room = [], set[str](), VEHICLES_MAX - len(used)
    for envelope in sorted(envelopes, key=lambda each: each.order):
        numbers, last_batch = used.get(envelope.node, (0, -gap))
        is_numbered = 1 <= envelope.number <= terms.reports
        faults: dict[Reason, bool] = {
            "malformed": not seeds[envelope],
            "number": not is_numbered,
            "used": is_numbered and bool(numbers >> (envelope.number - 1) & 1),
            "twice": envelope.node in admitted,
            "too_soon": batch_number - last_batch < gap,
            "full": not numbers and room <= 0,
        }
        if reason := next((reason for reason, holds in faults.items() if holds), None):
            refusals.append(RefusedEnvelope(envelope=envelope, reason=reason))
        else:
            admitted.add(envelope.node)
            room -= not numbers
    if refusals:
        raise BatchError(refusals)
    if len(admitted) < terms.batch_min:
        text = f"the plan needs {terms.batch_min} vehicles in a batch, not {len(admitted)}"
        raise PrivacyError("batch_small", text)


def _spend(entry: BookEntry, used: Used, envelopes: Sequence[Envelope]) -> tuple[BookEntry, bytes]:
    """Mark a batch's numbers in ``used``; return the entry after it, and its new ``used_part``."""
    number, most = entry.batches + 1, entry.most_reports
    for envelope in envelopes:
        numbers = used.get(envelope.node, (0, 0))[0] | 1 << (envelope.number - 1)
        used[envelope.node], most = (numbers, number), max(most, numbers.bit_count())
    part = msgpack.packb(used)
    counts = {
        "batches": number,
        "reports": entry.reports + len(envelopes),
        "vehicles": len(used),
        "most_reports": most,
        "used_part": part_name(part),
    }
    return entry.model_copy(update=counts), part


def _entry(book: Book, digest: str) -> BookEntry:
    for entry in book.entries:
        if entry.digest == digest:
            return entry
    raise PrivacyError("plan_unknown", "this key holder has no such plan")


def _same_plan(entry: BookEntry, terms: Terms) -> PrivacyPlan:
    plan, subject = read_plan(entry.plan), terms.scope.subject
    if entry.is_ended:
        raise PrivacyError("plan_ended", f"the plan of {subject} has ended")
    if plan.terms != terms:
        raise PrivacyError("plan_conflict", f"{subject} has a plan, whose terms cannot change")
    return plan


def _decode(content: bytes) -> Book:
    try:
        return Book.decode(content)
    except PrivacyError as error:
        raise LedgerError(f"this is not a key holder's ledger: {error}") from error


def _encoded(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(
        serialization.Encoding.DER, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


def _signing_key(book: Book) -> ec.EllipticCurvePrivateKey:
    key = serialization.load_der_private_key(book.signing_key, None)
    assert isinstance(key, ec.EllipticCurvePrivateKey), "it was made as one"
    return key
