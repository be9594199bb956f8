"""What a key holder's ledger contains. Fields that name a part are empty where there is none."""

from typing import Any

from pydantic import Field

from hetertrain_core.privacy.accounting import epsilon_of, plain_epsilon
from hetertrain_core.privacy.plan import read_plan
from hetertrain_core.privacy.records import Record
from hetertrain_core.privacy.reports import RefusedEnvelope


class StoredReply(Record):
    """The part that lets a batch be answered again."""

    answer: bytes
    left_out: tuple[RefusedEnvelope, ...]


class KeptReply(Record):
    """Where a batch's ``StoredReply`` is."""

    batch: str
    original: str
    """Digest of the batch together with the envelopes that were left out of it."""
    part: str


class BookEntry(Record):
    """One plan."""

    digest: str
    plan: bytes
    identity: str
    """Digest of its scope and instance."""
    signed_at: str
    is_ended: bool = False
    batches: int = 0
    reports: int = 0
    vehicles: int = 0
    most_reports: int = 0
    key_part: str = ""
    """The plan's private key."""
    used_part: str = ""
    """By vehicle: its used numbers as bits, and the number of its last batch."""
    noise_part: str = ""
    """The state of correlated noise."""
    replies: tuple[KeptReply, ...] = ()

    def without_secrets(self) -> BookEntry:
        """Return the entry of a plan that opens no further batch."""
        return self.model_copy(update={"key_part": "", "used_part": "", "noise_part": ""})

    def describe(self, delta: float) -> dict[str, Any]:
        """Return what may be shown of it, with ε at ``delta``."""
        terms = read_plan(self.plan).terms
        noise = "independent" if terms.correlation is None else "correlated"
        return {
            "plan": self.digest,
            "purpose": terms.scope.purpose,
            "subject": terms.scope.subject,
            "signed_at": self.signed_at,
            "state": "ended" if self.is_ended else "open" if self.key_part else "complete",
            "noise": noise if terms.noise_multiplier else "none",
            "batches": self.batches,
            "vehicles": self.vehicles,
            "reports": self.reports,
            "epsilon_spent": plain_epsilon(epsilon_of(terms.mu(self.most_reports), delta)),
            "epsilon": plain_epsilon(epsilon_of(terms.mu(), delta)),
            "terms": terms.model_dump(),
        }


class Book(Record):
    """The whole ledger. It holds the signing key, so that a lost ledger shows as another one."""

    signing_key: bytes = Field(repr=False)
    entries: tuple[BookEntry, ...] = ()
    """The one that changed last is last."""

    @property
    def parts(self) -> set[str]:
        """The names of all parts that it refers to."""
        names = {reply.part for entry in self.entries for reply in entry.replies}
        for entry in self.entries:
            names |= {entry.key_part, entry.used_part, entry.noise_part}
        return names - {""}
