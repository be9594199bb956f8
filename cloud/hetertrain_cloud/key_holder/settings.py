"""What can be set for a key holder."""

from pathlib import Path
from typing import ClassVar

from pydantic import Field

from hetertrain_core.base.config import Settings
from hetertrain_core.privacy.accounting import DELTA, DELTA_MAX, DELTA_MIN
from hetertrain_core.privacy.plan import BATCH_MAX, BATCH_MIN
from hetertrain_core.storage.ledger import LedgerFolder

DIRECTORY = "key-holder"


class KeyHolderSettings(Settings):
    """Settings of a key holder."""

    section: ClassVar[str] = "key_holder"
    is_strict: ClassVar[bool] = True

    state_directory: Path = Field(
        Path("state"), description="directory for durable state; the ledger is in key-holder/"
    )
    listen_host: str = Field("127.0.0.1", description="address that the key holder listens on")
    listen_port: int = Field(
        8444, ge=0, le=65535, description="port that the key holder listens on; 0: any free port"
    )
    max_epsilon: float | None = Field(
        None,
        gt=0,
        allow_inf_nan=False,
        description="maximum ε of each plan; unset: any, and secure aggregation without noise too",
    )
    privacy_delta: float = Field(
        DELTA, ge=DELTA_MIN, le=DELTA_MAX, description="the δ at which ε is limited and shown"
    )
    batch_min: int = Field(
        BATCH_MIN, ge=2, le=BATCH_MAX, description="minimum number of vehicles in a batch"
    )
    cloud_token_file: Path | None = Field(
        None,
        description="file with the token that the cloud must present; unset: one is generated in "
        "key-holder/cloud.token",
    )
    witness_file: Path | None = Field(
        None,
        description="file that reveals a rolled-back ledger, best on another disk; unset: "
        "key-holder.witness in the state directory",
    )

    @property
    def directory(self) -> Path:
        """The folder of the ledger and its keys."""
        return self.state_directory / DIRECTORY

    def ledger(self, *, is_read_only: bool = False) -> LedgerFolder:
        """Return the ledger's store."""
        return LedgerFolder(
            self.directory, self.witness_file, has_secrets=True, is_read_only=is_read_only
        )
