"""The control plane's database, as SQLAlchemy sees it: SQLite by default, PostgreSQL in production.

A new database is created from these classes. What changes after the first release also needs an
Alembic migration, in the folder beside this file, for databases that exist by then. A row that
people change has a ``revision``, which is its ETag.
"""

from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from typing import Any, ClassVar

from sqlalchemy import (
    JSON,
    BigInteger,
    Connection,
    DateTime,
    Dialect,
    Double,
    ForeignKey,
    Index,
    Integer,
    LargeBinary,
    String,
    Text,
    case,
    event,
    false,
    insert,
    select,
    update,
)
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column
from sqlalchemy.orm import Session as Transaction
from sqlalchemy.types import TypeDecorator

from hetertrain_cloud.control.db.origin import Origin
from hetertrain_cloud.decisions.lifecycle import Phase
from hetertrain_cloud.schemas.json_values import mended

NAME_CHARACTERS_MAX = 64
FIRST_DIGEST = "0" * 64
"""What the first entry of the audit trail follows."""
Json = dict[str, Any]


def number_after(last: int, now: datetime) -> int:
    """Return the number of the next signed message: nodes take a greater one than the last only.

    So it grows though the clock was set back; and it follows the time, in case a database is lost.
    """
    return max(last + 1, int(now.timestamp() * 1000))


class UtcTime(TypeDecorator[datetime]):
    """A time in UTC; SQLite forgets the zone, and PostgreSQL answers in its session's."""

    impl = DateTime(timezone=True)
    cache_ok = True

    def process_bind_param(self, value: datetime | None, dialect: Dialect) -> datetime | None:
        """Write UTC."""
        del dialect
        assert value is None or value.tzinfo is not None, "a time has a zone"
        return None if value is None else value.astimezone(UTC)

    def process_result_value(self, value: datetime | None, dialect: Dialect) -> datetime | None:
        """Read UTC."""
        del dialect
        if value is None:
            return None
        return value.replace(tzinfo=value.tzinfo or UTC).astimezone(UTC)


class MendedJson(TypeDecorator[Json]):
    """JSON that can be returned and sent to nodes, whatever an earlier version has stored."""

    impl = JSON
    cache_ok = True

    def process_result_value(self, value: Json | None, dialect: Dialect) -> Any:
        """Read it ``mended``."""
        del dialect
        return mended(value)


class PhaseText(TypeDecorator[Phase]):
    """A release's phase, stored as its value."""

    impl = String(24)
    cache_ok = True

    def process_result_value(self, value: str | None, dialect: Dialect) -> Phase | None:
        """Read it as a ``Phase``."""
        del dialect
        return None if value is None else Phase(value)


class Table(DeclarativeBase):
    """Base of all tables."""

    AUDITED: ClassVar[tuple[str, ...]] = ()
    """The columns that the audit trail shows."""
    NOUN: ClassVar[str] = ""
    """The word that stored audit entries and error codes have, if it is not the class's name."""

    @classmethod
    def noun(cls) -> str:
        """Return what problems and the audit trail call one of its rows."""
        return cls.NOUN or cls.__name__.lower()

    def audited(self) -> Json:
        """Return what the audit trail shows of the row."""
        return {name: getattr(self, name) for name in self.AUDITED}


_NAME = String(NAME_CHARACTERS_MAX)
_DIGEST = String(64)
_RELEASE = String(NAME_CHARACTERS_MAX + 12)
"""A job's name and a number."""


class User(Table):
    """Somebody who may log in."""

    __tablename__ = "user_account"
    AUDITED = ("role", "is_active")

    name: Mapped[str] = mapped_column(_NAME, primary_key=True)
    password_hash: Mapped[str] = mapped_column(String(255))
    role: Mapped[str] = mapped_column(String(16))
    is_active: Mapped[bool] = mapped_column(default=True)
    created_at: Mapped[datetime] = mapped_column(UtcTime)
    revision: Mapped[int] = mapped_column(default=1)
    issuer: Mapped[str | None] = mapped_column(String(255))
    """The provider of a single sign-on user, who has no password. None for a local account."""
    subject: Mapped[str | None] = mapped_column(String(255))
    sso_grant: Mapped[str | None] = mapped_column(Text)
    """The encrypted refresh token, while the user has a session or an API token."""
    confirmed_at: Mapped[datetime | None] = mapped_column(UtcTime)
    """When the provider last confirmed the user's role. None after it has ended the access."""
    rechecked_at: Mapped[datetime | None] = mapped_column(UtcTime)
    """When a replica last began to ask the provider."""
    recheck_error: Mapped[str | None] = mapped_column(Text)
    groups_sent_for: Mapped[str | None] = mapped_column(_DIGEST)
    """The ``PersonIdentity.groups_request`` of the answer that last confirmed the user."""
    groups_omitted_for: Mapped[str | None] = mapped_column(_DIGEST)
    """That of a later answer without the groups claim, for which the user is suspended."""

    __table_args__ = (Index("ix_user_account_identity", "issuer", "subject", unique=True),)

    def audited(self) -> Json:
        """Return the audited columns, and the identity of a single sign-on user."""
        identity = {} if self.issuer is None else {"issuer": self.issuer, "subject": self.subject}
        return super().audited() | identity


class LoginSession(Table):
    """A login; the cookie holds the secret, this its digest."""

    __tablename__ = "login_session"
    NOUN = "session"

    digest: Mapped[str] = mapped_column(_DIGEST, primary_key=True)
    user: Mapped[str] = mapped_column(ForeignKey("user_account.name"), index=True)
    expires_at: Mapped[datetime] = mapped_column(UtcTime, index=True)
    authenticated_at: Mapped[datetime | None] = mapped_column(UtcTime)
    """When the user entered credentials at the identity provider, if it has said so."""


class SavedFilter(Table):
    """A filter of the fleet that a user keeps."""

    __tablename__ = "saved_filter"
    NOUN = "filter"

    user: Mapped[str] = mapped_column(ForeignKey("user_account.name"), primary_key=True)
    name: Mapped[str] = mapped_column(_NAME, primary_key=True)
    query: Mapped[str] = mapped_column(Text)
    """As in an address, after the question mark."""
    changed_at: Mapped[datetime] = mapped_column(UtcTime)


class Token(Table):
    """An API token of a user, with some of the user's rights."""

    __tablename__ = "api_token"
    AUDITED = ("label", "scopes")

    id: Mapped[str] = mapped_column(String(16), primary_key=True)
    parent: Mapped[str | None] = mapped_column(String(16), index=True)
    """The token that it was made with."""
    digest: Mapped[str] = mapped_column(_DIGEST)
    user: Mapped[str] = mapped_column(ForeignKey("user_account.name"), index=True)
    label: Mapped[str] = mapped_column(String(128))
    scopes: Mapped[list[str]] = mapped_column(JSON)
    created_at: Mapped[datetime] = mapped_column(UtcTime)
    expires_at: Mapped[datetime] = mapped_column(UtcTime)
    revoked_at: Mapped[datetime | None] = mapped_column(UtcTime)

    __table_args__ = (Index("ix_api_token_created_at_id", "created_at", "id"),)


class EnrolmentToken(Table):
    """The right to enrol nodes of a role, with labels, for a time and a number of nodes."""

    __tablename__ = "claim"
    NOUN = "claim"
    AUDITED = ("role", "node", "labels", "uses_max", "cell_hosts")

    id: Mapped[str] = mapped_column(String(16), primary_key=True)
    digest: Mapped[str] = mapped_column(_DIGEST)
    role: Mapped[str] = mapped_column(String(16))
    node: Mapped[str | None] = mapped_column(_NAME)
    """Set: for this node only, which may have been enrolled before."""
    labels: Mapped[dict[str, str]] = mapped_column(JSON)
    uses_max: Mapped[int] = mapped_column()
    uses: Mapped[int] = mapped_column(default=0)
    needs_approval: Mapped[bool] = mapped_column()
    created_by: Mapped[str] = mapped_column(_NAME)
    created_at: Mapped[datetime] = mapped_column(UtcTime)
    expires_at: Mapped[datetime] = mapped_column(UtcTime)
    revoked_at: Mapped[datetime | None] = mapped_column(UtcTime)
    cell_hosts: Mapped[list[str] | None] = mapped_column(JSON(none_as_null=True))
    """Set: its gateways may be a data centre's cells, with brokers at these hosts."""

    __table_args__ = (Index("ix_claim_created_at_id", "created_at", "id"),)


class Node(Table):
    """A vehicle or gateway that has enrolled."""

    __tablename__ = "node"
    AUDITED = ("state", "role", "labels", "public_key")

    name: Mapped[str] = mapped_column(_NAME, primary_key=True)
    role: Mapped[str] = mapped_column(String(16))
    state: Mapped[str] = mapped_column(String(16))
    labels: Mapped[dict[str, str]] = mapped_column(JSON)
    claim: Mapped[str] = mapped_column(ForeignKey("claim.id"))
    public_key: Mapped[str] = mapped_column(_DIGEST, index=True)
    """SHA-256 of the key's DER form."""
    request: Mapped[str] = mapped_column(Text)
    """The node's newest certificate request, PEM."""
    certificate: Mapped[str | None] = mapped_column(Text)
    expires_at: Mapped[datetime | None] = mapped_column(UtcTime)
    """When its certificate does."""
    message_number: Mapped[int] = mapped_column(BigInteger, default=0)
    """Of the newest signed message to it: its jobs, or a request for its log."""
    enrolled_at: Mapped[datetime] = mapped_column(UtcTime)
    seen_at: Mapped[datetime | None] = mapped_column(UtcTime)
    software: Mapped[str | None] = mapped_column(String(64))
    """The version that it last ran (``protocol.software``); None: not known."""
    inventory_digest: Mapped[int | None] = mapped_column(BigInteger)
    inventory: Mapped[bytes | None] = mapped_column(LargeBinary)
    """The payload of its ``Inventory``; None: not known."""
    share: Mapped[Json | None] = mapped_column(JSON(none_as_null=True))
    """A vehicle's place among the jobs (``control.nodes.share``); None: it never had one."""
    route: Mapped[str | None] = mapped_column(_NAME)
    """A vehicle's usual route (``releases.speakers``): a gateway, or empty if direct."""
    contested_at: Mapped[datetime | None] = mapped_column(UtcTime)
    """When another gateway first relayed it since it last used that route."""
    signed_at: Mapped[datetime | None] = mapped_column(UtcTime)
    """The time of its newest signed report on releases. It is None if the agent does not sign."""
    ignored_at: Mapped[datetime | None] = mapped_column(UtcTime)
    """When a verdict in its name was ignored, unless a report of its own has counted since."""
    revision: Mapped[int] = mapped_column(default=1)

    __table_args__ = (Index("ix_node_state_name", "state", "name"),)


class BrokerGuest(Table):
    """A vehicle that a broker lists because it has been there (``control.broker.guests``)."""

    __tablename__ = "broker_guest"

    broker: Mapped[str] = mapped_column(_NAME, primary_key=True)
    """A shard's name, or ``cloud``."""
    node: Mapped[str] = mapped_column(_NAME, primary_key=True)
    heard_at: Mapped[datetime] = mapped_column(UtcTime)
    """When the row was last written."""
    expires_at: Mapped[datetime] = mapped_column(UtcTime)


class ForgottenNode(Table):
    """A vehicle that is erased, or being erased (``operations.forgetting``). Its name stays, so
    that what it left at gateways and brokers is refused, and no other vehicle inherits its past.
    """

    __tablename__ = "forgotten_node"

    name: Mapped[str] = mapped_column(_NAME, primary_key=True)
    requested_at: Mapped[datetime] = mapped_column(UtcTime)
    jobs: Mapped[list[str]] = mapped_column(JSON)
    """Those whose history still has it."""
    erased_at: Mapped[datetime | None] = mapped_column(UtcTime, index=True)


class Shard(Table):
    """A data centre's cell, as of its last check-in (``control.shards``)."""

    __tablename__ = "cell"
    NOUN = "cell"
    AUDITED = ("host", "port")

    name: Mapped[str] = mapped_column(ForeignKey("node.name"), primary_key=True)
    host: Mapped[str] = mapped_column(String(253), unique=True)
    port: Mapped[int] = mapped_column()
    state: Mapped[str] = mapped_column(String(16))
    is_to_drain: Mapped[bool] = mapped_column(default=False)
    """An operator's order."""
    is_listed: Mapped[bool] = mapped_column(default=False)
    is_depot: Mapped[bool] = mapped_column(default=False, server_default=false())
    """Its vehicles name it, so it is never listed, and it may be offline for days."""
    boot: Mapped[str] = mapped_column(_DIGEST, default="")
    epoch: Mapped[int] = mapped_column(BigInteger, default=0)
    jobs: Mapped[list[str]] = mapped_column(JSON, default=list)
    """Those for which it has a gateway node."""
    gateways: Mapped[list[Json]] = mapped_column(JSON, default=list)
    """The figures of those that it runs."""
    seen_at: Mapped[datetime] = mapped_column(UtcTime)
    """A shard's last check-in, or a depot's last contact of any kind."""
    checked_in_at: Mapped[datetime | None] = mapped_column(UtcTime)
    """This and the following columns are a depot's record (``control.depots``)."""
    counted_at: Mapped[datetime | None] = mapped_column(UtcTime)
    """When the backlog in ``gateways`` was last known whole."""
    dated_at: Mapped[int] = mapped_column(BigInteger, default=0, server_default="0")
    """The latest ``CheckIn.at`` that was accepted."""
    rights_heard: Mapped[int] = mapped_column(BigInteger, default=0, server_default="0")
    assignments_heard: Mapped[int] = mapped_column(BigInteger, default=0, server_default="0")
    problems: Mapped[dict[str, str]] = mapped_column(JSON, default=dict, server_default="{}")
    refusal: Mapped[str] = mapped_column(Text, default="", server_default="")
    """Why a check-in was refused since the last accepted one; empty: none was."""


class ShardList(Table):
    """The newest list of cells, which whoever leads signs; one row."""

    __tablename__ = "cell_list"
    NOUN = "listofcells"

    id: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)
    number: Mapped[int] = mapped_column(BigInteger)
    cells: Mapped[list[Json]] = mapped_column(JSON)
    spread_seconds: Mapped[float] = mapped_column(Double)


class NodeEvent(Table):
    """Something that happened to a node, as its heartbeats told; the newest of each are kept."""

    __tablename__ = "node_event"

    node: Mapped[str] = mapped_column(ForeignKey("node.name"), primary_key=True)
    number: Mapped[int] = mapped_column(BigInteger, primary_key=True, autoincrement=False)
    """Counts the node's events."""
    at: Mapped[datetime] = mapped_column(UtcTime)
    """Of several that were told together, the last."""
    kind: Mapped[str] = mapped_column(String(32))
    text: Mapped[str] = mapped_column(Text)
    count: Mapped[int] = mapped_column()


class FleetSample(Table):
    """The fleet at one moment of the last 24 hours."""

    __tablename__ = "fleet_sample"
    NOUN = "sample"

    at: Mapped[datetime] = mapped_column(UtcTime, primary_key=True)
    online: Mapped[int] = mapped_column()
    training: Mapped[int] = mapped_column()
    alerts: Mapped[int] = mapped_column()


class Certificate(Table):
    """A certificate that we issued."""

    __tablename__ = "certificate"

    serial: Mapped[str] = mapped_column(String(40), primary_key=True)
    node: Mapped[str] = mapped_column(_NAME, index=True)
    public_key: Mapped[str] = mapped_column(_DIGEST)
    """SHA-256 of the key's DER form."""
    expires_at: Mapped[datetime] = mapped_column(UtcTime, index=True)
    revoked_at: Mapped[datetime | None] = mapped_column(UtcTime, index=True)
    is_barred: Mapped[bool] = mapped_column(default=False)
    """Its node was expelled since: while it is valid, no other key gets the node's name."""


CODE_OPTIONS = ("task", "package", "initial_model")
"""What is stored of each code of a job."""


class Job(Table):
    """A job: what an operator wants of it, and what its supervisor sees."""

    __tablename__ = "job"
    AUDITED = ("wanted", "specification", "rollback_to", "promoted", "excluded", "included")

    name: Mapped[str] = mapped_column(_NAME, primary_key=True)
    specification: Mapped[Json] = mapped_column(MendedJson)
    wanted: Mapped[str] = mapped_column(String(16))
    rollback_to: Mapped[int | None] = mapped_column(BigInteger)
    """An order to the supervisor: go on from this version; carried out when the job is to run."""
    last_rollback: Mapped[list[int] | None] = mapped_column(JSON(none_as_null=True))
    """The target of the last rollback that went to the aggregator or came from it, and the job's
    newest version at that time. The rollback is carried out once there is a newer version."""
    rollback_failure: Mapped[str] = mapped_column(Text, default="")
    """Why the newest rollback failed; empty: it did not, or another order came since."""
    promoted: Mapped[list[int]] = mapped_column(JSON)
    excluded: Mapped[dict[str, int | None] | None] = mapped_column(JSON(none_as_null=True))
    """Vehicles that an operator leaves out, each with the version that undoes its work, if any."""
    included: Mapped[list[str] | None] = mapped_column(JSON(none_as_null=True))
    """Vehicles that an operator has let in, and that are never suspended."""
    yields: Mapped[str | None] = mapped_column(String(16))
    """Why other jobs get its vehicles first, ``resting`` or ``failing``; None: they do not."""
    yields_at: Mapped[datetime | None] = mapped_column(UtcTime)
    """When the control plane last changed that; None: an operator has, since."""
    state: Mapped[str] = mapped_column(String(16))
    state_at: Mapped[datetime] = mapped_column(UtcTime)
    """Since when it is in this state."""
    reason: Mapped[str] = mapped_column(Text, default="")
    restarts: Mapped[int] = mapped_column(default=0)
    created_at: Mapped[datetime] = mapped_column(UtcTime)
    changed_at: Mapped[datetime] = mapped_column(UtcTime)
    """Of the newest change of any kind: of state, options, promoted versions."""
    order_number: Mapped[int] = mapped_column(BigInteger)
    """Of the order to its nodes that follows from the newest change."""
    revision: Mapped[int] = mapped_column(default=1)
    earlier_code: Mapped[list[Json]] = mapped_column(JSON, default=list, server_default="[]")
    """The ``CODE_OPTIONS`` before each change of code, oldest first."""
    assigned_code: Mapped[int] = mapped_column(default=0, server_default="0")
    """Which of ``codes`` vehicles get: the present one once the aggregator has it."""
    code_failure: Mapped[str] = mapped_column(Text, default="", server_default="")
    """Why the aggregator does not have the present code; empty: it has not failed."""
    declaration: Mapped[Json | None] = mapped_column(JSON(none_as_null=True))
    """The ``TaskDeclaration`` of its present code and parameters; None: its task has none."""
    parent: Mapped[Json | None] = mapped_column(JSON(none_as_null=True))
    """The ``create.lineage.Parent`` that its model began from; None: no known release."""
    libraries: Mapped[Json | None] = mapped_column(JSON(none_as_null=True))
    """The ``Libraries`` of its package; None: it requires and bundles none."""
    tally: Mapped[Json | None] = mapped_column(JSON(none_as_null=True))
    """Its ``control.coverage.tally.Tally``; None: its vehicles were never counted."""

    @property
    def trains(self) -> bool:
        """Whether it is wanted to run, and has not completed."""
        return self.wanted == "running" and self.state != "completed"

    @property
    def codes(self) -> list[Json]:
        """The ``CODE_OPTIONS`` that it has had, by their number; the last are the present ones."""
        return [*(self.earlier_code or ()), {n: self.specification.get(n) for n in CODE_OPTIONS}]

    @property
    def is_changing_code(self) -> bool:
        """Whether its models have yet to be carried over to its present code."""
        return (self.assigned_code or 0) < len(self.earlier_code or ())

    def task_of(self, number: int) -> str | None:
        """Return the task of one of its ``codes``; after a restore, a history may know of more."""
        task: str | None = self.codes[: number + 1][-1]["task"]
        return task

    def missing(self, labels: Mapping[str, str]) -> dict[str, str]:
        """Return the labels that the job asks for and a node with these does not have. A node may
        work on the job if none is missing.
        """
        wanted: dict[str, str] = self.specification["eligible_labels"]
        return {key: value for key, value in wanted.items() if labels.get(key) != value}


class Participation(Table):
    """A vehicle's part in a job (``control.nodes.job_news``)."""

    __tablename__ = "participation"

    job: Mapped[str] = mapped_column(_NAME, primary_key=True)
    node: Mapped[str] = mapped_column(_NAME, primary_key=True, index=True)
    part: Mapped[str] = mapped_column(String(16))
    reason: Mapped[str] = mapped_column(Text)
    code: Mapped[int] = mapped_column()
    """The job's ``assigned_code`` at the time."""


class VersionGroups(Table):
    """Metrics by label of versions from before nodes' results were stored; it is only read."""

    __tablename__ = "version_groups"

    job: Mapped[str] = mapped_column(_NAME, primary_key=True)
    version: Mapped[int] = mapped_column(BigInteger, primary_key=True, autoincrement=False)
    groups: Mapped[Json] = mapped_column(JSON)
    """By label, as region=north: the number of nodes, and the mean of each metric."""


class Release(Table):
    """A version of a job's model on its way to work in vehicles."""

    __tablename__ = "model_release"
    AUDITED = ("state", "reason", "version", "labels", "shares", "stage", "watch", "approved_by")

    name: Mapped[str] = mapped_column(_RELEASE, primary_key=True)
    """MODEL-NUMBER."""
    job: Mapped[str] = mapped_column(_NAME, index=True)
    model: Mapped[str] = mapped_column(
        _NAME, default=lambda row: row.get_current_parameters()["job"], server_default=""
    )
    """The name under which vehicles have it. It succeeds the releases of this name."""
    number: Mapped[int] = mapped_column()
    version: Mapped[int] = mapped_column(BigInteger)
    labels: Mapped[dict[str, str]] = mapped_column(JSON)
    """Only vehicles with all of these."""
    shares: Mapped[list[float]] = mapped_column(JSON)
    """Of the vehicles, stage by stage."""
    stage: Mapped[int] = mapped_column(default=0)
    place_max: Mapped[int] = mapped_column(BigInteger, default=-1)
    """Vehicles up to this place are in the stage."""
    num_vehicles: Mapped[int] = mapped_column(default=0)
    """How many these are."""
    watch: Mapped[str] = mapped_column(Text)
    reports_min: Mapped[int] = mapped_column()
    vehicles_min: Mapped[int] = mapped_column()
    state: Mapped[Phase] = mapped_column(PhaseText)
    state_at: Mapped[datetime] = mapped_column(UtcTime)
    reason: Mapped[str] = mapped_column(Text, default="")
    created_by: Mapped[str] = mapped_column(_NAME)
    created_at: Mapped[datetime] = mapped_column(UtcTime)
    approved_by: Mapped[str | None] = mapped_column(_NAME)
    manifest: Mapped[str] = mapped_column(Text, default="")
    """What the publisher signs; empty: it is not exported yet."""
    packed: Mapped[list[Any]] = mapped_column(JSON, default=list)
    """How its files come, as in the message to vehicles."""
    frame: Mapped[bytes | None] = mapped_column(LargeBinary)
    """That message, once it is signed."""
    shadow_frame: Mapped[bytes | None] = mapped_column(LargeBinary)
    """The same with the signature that allows a shadow."""
    facts: Mapped[list[str] | None] = mapped_column(JSON(none_as_null=True), deferred=True)
    """What the manifest's ``facts`` seals (``create.facts``); None: it seals none."""
    origin_json: Mapped[Json] = mapped_column("origin", JSON)
    """``origin`` as it is stored, for code that handles the whole document."""
    stages: Mapped[list[Any]] = mapped_column(JSON, default=list)
    """How each stage ended."""
    revision: Mapped[int] = mapped_column(default=1)
    tally: Mapped[Json | None] = mapped_column(JSON(none_as_null=True))
    """Set: it is retired, and these counts remain of its verdicts."""
    field: Mapped[Json | None] = mapped_column(JSON(none_as_null=True))
    """Its ``releases.production_error.FieldStatus``; None: it has none yet."""

    @property
    def origin(self) -> Origin:
        """What the version was made of. This is a copy, so a change must be assigned."""
        return Origin.model_validate(self.origin_json)

    @origin.setter
    def origin(self, origin: Origin) -> None:
        self.origin_json = origin.as_json()

    @property
    def is_signed(self) -> bool:
        """Whether a publisher has signed it, for use or as a shadow."""
        return self.frame is not None or self.shadow_frame is not None


class ProductionSample(Table):
    """A release's recent error at one time (``releases.production_error``). It names no vehicle."""

    __tablename__ = "field_sample"
    NOUN = "fieldsample"

    release: Mapped[str] = mapped_column(ForeignKey("model_release.name"), primary_key=True)
    at: Mapped[datetime] = mapped_column(UtcTime, primary_key=True)
    fleet: Mapped[Json] = mapped_column(JSON)
    groups: Mapped[Json] = mapped_column(JSON)
    """By label, as region=north."""


class ReleaseVerdict(Table):
    """What one vehicle has said of one release (``releases.record``). A retired release keeps
    only the rows of vehicles that still use it.
    """

    __tablename__ = "release_verdict"

    release: Mapped[str] = mapped_column(ForeignKey("model_release.name"), primary_key=True)
    node: Mapped[str] = mapped_column(_NAME, primary_key=True, index=True)
    state: Mapped[str] = mapped_column(_NAME)
    why: Mapped[str] = mapped_column(Text)
    codes: Mapped[int] = mapped_column(default=0, server_default="0")
    is_good: Mapped[bool | None] = mapped_column()
    reports: Mapped[int] = mapped_column(BigInteger)
    metrics: Mapped[dict[str, float]] = mapped_column(JSON)
    heard_at: Mapped[datetime] = mapped_column(UtcTime)
    progress_at: Mapped[datetime] = mapped_column(UtcTime)
    recent: Mapped[bytes | None] = mapped_column(LargeBinary)
    recent_at: Mapped[datetime | None] = mapped_column(UtcTime)
    is_unchecked: Mapped[bool] = mapped_column(default=False, server_default=false())
    relayed_by: Mapped[str] = mapped_column(_NAME, default="", server_default="")
    paired: Mapped[bytes | None] = mapped_column(LargeBinary)


class SharedInstallation(Table):
    """What all processes of a PostgreSQL database must agree on; one row."""

    __tablename__ = "installation"
    NOUN = "installation"

    id: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)
    authority_key: Mapped[str] = mapped_column(_DIGEST)
    """SHA-256 of the DER form of the authority's public key."""
    term: Mapped[int] = mapped_column(BigInteger)
    """Counts the leaders."""


class ControlReplica(Table):
    """A control plane that runs on a PostgreSQL database."""

    __tablename__ = "control_replica"
    NOUN = "replica"

    name: Mapped[str] = mapped_column(_NAME, primary_key=True)
    version: Mapped[str] = mapped_column(_NAME)
    started_at: Mapped[datetime] = mapped_column(UtcTime)
    expires_at: Mapped[datetime] = mapped_column(UtcTime)
    """By the database's clock; after that it counts as gone."""
    term: Mapped[int | None] = mapped_column(BigInteger)
    """Set while it leads."""
    hears_broker: Mapped[bool] = mapped_column()
    access_error: Mapped[str] = mapped_column(Text)


class LeaderRequest(Table):
    """Something that a follower asks of the leader (``leader_requests``)."""

    __tablename__ = "leader_request"

    key: Mapped[str] = mapped_column(String(96), primary_key=True)
    kind: Mapped[str] = mapped_column(String(16))
    node: Mapped[str] = mapped_column(_NAME)
    text: Mapped[str] = mapped_column(Text)
    at: Mapped[datetime] = mapped_column(UtcTime)
    answer: Mapped[str | None] = mapped_column(Text)


class RateLimit(Table):
    """How much of a limit one caller has used, at all replicas together."""

    __tablename__ = "rate_limit"

    kind: Mapped[str] = mapped_column(String(96), primary_key=True)
    caller: Mapped[str] = mapped_column(Text, primary_key=True)
    empty_at: Mapped[float] = mapped_column(Double, index=True)
    """When all calls so far are forgotten, in seconds since 1970."""
    step_seconds: Mapped[float] = mapped_column(Double)
    """What one call adds to that."""


class AuditEntry(Table):
    """One change, by whom, and the chain that shows whether entries were altered or removed.

    The database refuses to change or delete a row.
    """

    __tablename__ = "audit_entry"

    number: Mapped[int] = mapped_column(
        BigInteger().with_variant(Integer, "sqlite"), primary_key=True, autoincrement=False
    )
    at: Mapped[datetime] = mapped_column(UtcTime)
    actor: Mapped[str] = mapped_column(String(80))
    action: Mapped[str] = mapped_column(String(64))
    kind: Mapped[str] = mapped_column(String(16))
    object: Mapped[str] = mapped_column(_RELEASE)
    before: Mapped[Json | None] = mapped_column(JSON)
    after: Mapped[Json | None] = mapped_column(JSON)
    previous: Mapped[str] = mapped_column(_DIGEST)
    digest: Mapped[str] = mapped_column(_DIGEST)

    __table_args__ = (Index("ix_audit_entry_kind_object", "kind", "object"),)


class AuditHead(Table):
    """The end of the chain, and the lock that makes writers take turns; one row."""

    __tablename__ = "audit_head"

    id: Mapped[int] = mapped_column(primary_key=True)
    number: Mapped[int] = mapped_column(BigInteger)
    digest: Mapped[str] = mapped_column(_DIGEST)


_REFUSAL = "the audit trail is append-only"
_ON_SQLITE = tuple(
    f"""CREATE TRIGGER audit_entry_no_{change} BEFORE {change} ON audit_entry
    BEGIN SELECT RAISE(ABORT, '{_REFUSAL}'); END"""
    for change in ("update", "delete")
)
_ON_POSTGRESQL = (
    f"""CREATE OR REPLACE FUNCTION audit_entry_refuse() RETURNS trigger LANGUAGE plpgsql AS
    $$ BEGIN RAISE EXCEPTION '{_REFUSAL}'; END $$""",
    """CREATE TRIGGER audit_entry_append_only BEFORE UPDATE OR DELETE OR TRUNCATE
    ON audit_entry EXECUTE FUNCTION audit_entry_refuse()""",
)


@event.listens_for(AuditEntry.__table__, "after_create")
def _guard_entries(_table: object, connection: Connection, **_options: object) -> None:
    """Let the database itself refuse to change or delete what is in the audit trail."""
    is_sqlite = connection.dialect.name == "sqlite"
    for statement in _ON_SQLITE if is_sqlite else _ON_POSTGRESQL:
        connection.exec_driver_sql(statement)


@event.listens_for(AuditHead.__table__, "after_create")
def _begin_chain(_table: object, connection: Connection, **_options: object) -> None:
    connection.execute(insert(AuditHead).values(id=1, number=0, digest=FIRST_DIGEST))


def number_messages(
    transaction: Transaction, names: Sequence[str], now: datetime
) -> Sequence[tuple[str, int]]:
    """Give the next message to each of some nodes a number; return both."""
    mine, time = Node.name.in_(names), number_after(0, now)
    larger = case((Node.message_number >= time, Node.message_number + 1), else_=time)
    transaction.execute(update(Node).where(mine).values(message_number=larger))
    rows = transaction.execute(select(Node.name, Node.message_number).where(mine))
    return [(name, number) for name, number in rows]
