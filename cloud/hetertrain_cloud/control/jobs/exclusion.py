"""Which vehicles do not count in a job: those that an operator excludes, and those that have left.

The database has the truth. The job's supervisor passes it on (``server.exclusions``).
"""

import json
from collections.abc import Collection, Mapping
from functools import cache

from sqlalchemy import Text, cast, select
from sqlalchemy.orm import Session as Transaction

from hetertrain_cloud.control.db.audit import Change
from hetertrain_cloud.control.db.database import find
from hetertrain_cloud.control.db.problems import conflict
from hetertrain_cloud.control.db.tables import ForgottenNode, Job, Node
from hetertrain_cloud.control.jobs.discarded import ancestry_of
from hetertrain_cloud.control.jobs.jobs import keep_version
from hetertrain_cloud.control.jobs.models import kept, model_file
from hetertrain_cloud.control.nodes.enrolment import CERTIFICATE_LIFETIME
from hetertrain_cloud.control.nodes.share import STORED, Share
from hetertrain_cloud.control.stores import Stores
from hetertrain_cloud.store.records.code_record import model_start
from hetertrain_cloud.store.suspects import SUSPECTS_NOTE
from hetertrain_core.protocol.exclusions import Exclusions
from hetertrain_core.protocol.messages import GATEWAY_ROLE

NAMED_MAX = 1000
"""Vehicles that one job excludes or includes by name; labels suit larger groups."""


def check_vehicles(transaction: Transaction, nodes: Collection[str]) -> None:
    """Insist that these are enrolled vehicles.

    Raises:
        ProblemError: 404, one is unknown; 409, one is a gateway.
    """
    for node in nodes:
        if find(transaction, Node, node).role == GATEWAY_ROLE:
            raise conflict("not_a_vehicle", f"{node} is a gateway: name its vehicles, or revoke it")


def exclude(change: Change, name: str, sound_versions: Mapping[str, int | None]) -> Job:
    """Leave vehicles out of a job. ``sound_versions``: by vehicle, as from ``sound_version``.

    Raises:
        ProblemError: 404; 409, the job would name too many.
    """
    job = change.find(Job, name)
    excluded = {**sound_versions, **(job.excluded or {})}
    _store(change, job, "job_nodes_excluded", excluded, {*(job.included or ())} - excluded.keys())
    return job


def include(change: Change, name: str, nodes: Collection[str]) -> Job:
    """Let vehicles count in a job, however much they differ from its fleet.

    Raises:
        ProblemError: 404; 409, the job would name too many.
    """
    job = change.find(Job, name)
    excluded = {node: each for node, each in (job.excluded or {}).items() if node not in nodes}
    _store(change, job, "job_nodes_included", excluded, {*(job.included or ()), *nodes})
    return job


def _store(
    change: Change, job: Job, action: str, excluded: dict[str, int | None], included: set[str]
) -> None:
    if len(excluded) + len(included) > NAMED_MAX:
        text = f"a job names at most {NAMED_MAX:,} vehicles: use eligible_labels for more"
        raise conflict("too_many_nodes", text)
    if (excluded, sorted(included)) != (job.excluded or {}, job.included or []):
        with change.to(job, action):
            job.excluded, job.included, job.changed_at = excluded, sorted(included), change.now


def sound_version(stores: Stores, job: str, node: str) -> int | None:
    """Return the newest kept version that a vehicle has not harmed: from before it began to differ,
    if it was seen to agree once, else from before its first update. Only the job's present model
    counts, without discarded training. None: no version of it has the vehicle's work, or none from
    before is kept.
    """
    history = stores.history(job)
    start = model_start(history)
    if (first := history.first_contribution(node, start)) is None:
        return None
    suspect = SUSPECTS_NOTE.read(history).get(node)
    last = max(first - 1, (suspect and suspect.sound_version) or 0)
    ancestry = ancestry_of(stores, stores.database.find(Job, job))
    surviving = ancestry.surviving(kept(stores.models(job)))
    return max((each for each in surviving if start <= each <= last), default=None)


def exclusions_of(transaction: Transaction, job: Job) -> Exclusions:
    """Return who does not count in a job; this reads the whole fleet."""
    query = select(Node.name, Node.state, cast(Node.labels, Text), STORED)
    vehicles = transaction.connection().execute(query.where(Node.role != GATEWAY_ROLE)).all()
    fits = cache(lambda labels: not job.missing(json.loads(labels)))  # Many have the same.
    departed = {name for name, state, own, _ in vehicles if state != "active" or not fits(own)}
    others = {name for name, *_, share in vehicles if Share.read(share).job not in ("", job.name)}
    # Until its certificate expires, a gateway can relay what a forgotten vehicle signs.
    since = ForgottenNode.requested_at >= job.created_at - CERTIFICATE_LIFETIME
    return Exclusions(
        forgotten=frozenset(transaction.scalars(select(ForgottenNode.name).where(since))),
        excluded=frozenset(job.excluded or ()),
        included=frozenset(job.included or ()),
        departed=frozenset(departed),
        elsewhere=frozenset(others - departed),
    )


def leave_out(stores: Stores, actor: str, name: str, nodes: Collection[str]) -> Job:
    """Exclude vehicles from a job, and keep each one's ``sound_version`` for good.

    Raises:
        ProblemError: as ``check_vehicles`` and ``exclude``.
    """
    with stores.database.read() as transaction:
        known = find(transaction, Job, name).excluded or {}
        check_vehicles(transaction, nodes)
    sound = {n: sound_version(stores, name, n) for n in nodes if n not in known}
    versions = sorted({version for version in sound.values() if version is not None})
    for version in versions:  # Writing takes a while, so no transaction is open meanwhile.
        model_file(stores.models(name), version, is_promoted=True)
    with stores.change(actor) as change:
        for version in versions:
            keep_version(change, name, version)
        return exclude(change, name, sound)
