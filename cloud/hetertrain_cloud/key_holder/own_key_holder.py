"""Which key holder is the cloud's own, so that a missing one is never replaced silently.

The cloud remembers its fingerprint in ``control/``, which a backup takes. The ledger is outside and
never in a backup: a restored one would let reports be opened twice. A backup has the signing key,
which opens nothing. A new ledger with that key keeps the owners' pins, and has none of the old
plans' keys; vehicles charge its plans as new ones.
"""

import secrets
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from hetertrain_cloud.key_holder.settings import DIRECTORY
from hetertrain_core.base.errors import KeyHolderError, SettingsError
from hetertrain_core.base.text import printable
from hetertrain_core.storage.database import store_errors
from hetertrain_core.storage.files import write_whole
from hetertrain_core.storage.ledger import LedgerFolder

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePrivateKey

    from hetertrain_cloud.key_holder.client import KeyHolderClient
    from hetertrain_cloud.key_holder.holder import KeyHolder
    from hetertrain_core.privacy.plan import PrivacyPlan, Terms
    from hetertrain_core.privacy.reports import Answer, Envelope, RefusedEnvelope

FINGERPRINT_FILE, IDENTITY_FILE = "control/key-holder.fingerprint", "control/key-holder.key"
"""In the state directory and in a backup. The second has the signing key, encrypted with the
authority's passphrase, and exists only after a restore."""
REPLACE = "hetertrain cloud replace-key-holder"


@dataclass(frozen=True, slots=True)
class OwnKeyHolder:
    """The cloud's own key holder, as a state directory knows it.

    All methods raise ``StoreError`` if the disk fails, or the ledger is damaged.
    """

    state_directory: Path

    @property
    def directory(self) -> Path:
        """The folder of its ledger, if it runs in the cloud's processes."""
        return self.state_directory / DIRECTORY

    def remembered(self) -> str:
        """Return the fingerprint that it must have; empty: the cloud has had none."""
        path = self.state_directory / FINGERPRINT_FILE
        with store_errors(f"read {path}"):
            return printable(path.read_text("ascii", "replace").strip()) if path.exists() else ""

    def remember(self, fingerprint: str) -> None:
        """Accept a key holder. A separate aggregator has no ``control/``, and remembers none."""
        path = self.state_directory / FINGERPRINT_FILE
        if path.parent.is_dir():  # Several processes may learn it at once.
            temporary = path.with_name(f"{path.name}.{secrets.token_hex(4)}.tmp")
            write_whole(path, (f"{fingerprint}\n".encode(),), temporary)

    def signing_key(self) -> EllipticCurvePrivateKey | None:
        """Return the key in the ledger; None: there is no ledger. Nothing is created."""
        from hetertrain_cloud.key_holder.holder import read_signing_key

        return read_signing_key(LedgerFolder(self.directory, is_read_only=True))

    def present(self) -> str:
        """Return the ledger's fingerprint; empty: there is no ledger."""
        from hetertrain_core.identity.security import public_digest

        key = self.signing_key()
        return "" if key is None else public_digest(key.public_key())

    def problem(self) -> str:
        """Return why the ledger is not the one remembered, and the remedy; empty: it is."""
        remembered = self.remembered()  # First: whoever makes a ledger remembers it afterwards.
        if not remembered or (present := self.present()) == remembered:
            return ""
        found = f"has another one, {present}" if present else "is missing"
        return (
            f"the cloud's own key holder is {remembered}, but {self.directory} {found}. Move "
            f"{DIRECTORY} and {DIRECTORY}.witness there from the old state directory, never from a "
            f"copy or snapshot. If they are lost, run {REPLACE}"
        )

    def open(self, identity: EllipticCurvePrivateKey | None = None) -> KeyHolder:
        """Return the ledger's key holder, whichever it is; a new ledger gets ``identity``."""
        from hetertrain_cloud.key_holder.holder import KeyHolder, PlanLimits

        # A least batch cannot protect vehicles from the party that holds the key.
        store = LedgerFolder(self.directory, has_secrets=True)
        return KeyHolder(store, PlanLimits(batch_min=2), identity=identity)

    def reach(self) -> KeyHolder:
        """Return the key holder in this process; only the cloud's first is made unasked.

        Raises:
            SettingsError: its ledger is missing, or another's.
        """
        if problem := self.problem():
            raise SettingsError(problem)
        holder = self.open()
        if not self.remembered():
            self.remember(holder.fingerprint)
        return holder


@dataclass(frozen=True, slots=True)
class RememberedService:
    """A ``KeyHolderPort`` for the cloud's own as a service that is listed without a fingerprint."""

    client: KeyHolderClient
    own: OwnKeyHolder

    def make_plan(self, terms: Terms) -> PrivacyPlan:
        """Return the plan for these terms, unless the service has become another key holder."""
        found = self.client.identify()
        if not (remembered := self.own.remembered()):
            self.own.remember(found)
        elif found != remembered:
            raise KeyHolderError(
                "key_holder_replaced",
                f"the cloud's own key holder is {remembered}, but {self.client.url} is {found}. "
                f"Start it with its own state. If that is lost, run {REPLACE}",
            )
        return self.client.make_plan(terms)

    def open(
        self,
        plan: PrivacyPlan,
        envelopes: Sequence[Envelope],
        *,
        seen: int = 0,
        left_out: Sequence[RefusedEnvelope] = (),
    ) -> Answer:
        """Open a batch; see ``KeyHolderPort``."""
        return self.client.open(plan, envelopes, seen=seen, left_out=left_out)

    def end(self, plan: PrivacyPlan) -> None:
        """Have the plan's key deleted; see ``KeyHolderPort``."""
        self.client.end(plan)
