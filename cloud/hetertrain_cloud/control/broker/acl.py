"""Renders a fleet's access rights as a Mosquitto ACL file, for the cloud's broker or a cell's.

Patterns with ``%u``, the common name of the certificate, give every node its own topics and the
jobs that are open to all. Only the cloud's parts, gateways, members of jobs with labels and nodes
that are locked out have entries of their own. ``rosters`` decides which members a broker lists.

Checked with Mosquitto 2.0.11: a user's rules come before the patterns, and the first match decides.
Every subscription is accepted, and each message, retained or not, is checked as it is delivered.
"""

import hashlib
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from math import sqrt

from hetertrain_cloud.control.broker.access import (
    AGGREGATOR,
    CONTROL,
    ORDERS,
    WATCHED,
    Rights,
    aggregator_rights,
    node_rights,
)
from hetertrain_cloud.control.broker.dynamic_security import RESPONSE_TOPIC, TOPIC
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.messages import GATEWAY_ROLE

STEP_SECONDS = 5e-9
"""Mosquitto walks its list of users for each line of the file; a step takes about this long."""
CACHED_LINES = 35_000
"""Beyond this, the list outgrows the processor's cache. Up to 140,000 lines, a step's measured time
grows with the square root of their number."""
_USER, _ANY = "%u", topics.ANY
_HEAD = "# The control plane renders this file from its database; changes here are overwritten."
Jobs = tuple[str, ...]


@dataclass(frozen=True, kw_only=True)
class FleetRights:
    """What the rights of a fleet follow from. Jobs are sorted by name."""

    open_jobs: Jobs = ()
    """Those without ``eligible_labels``."""
    labelled_jobs: Jobs = ()
    members: Mapping[str, Jobs] = field(default_factory=dict)
    """The labelled jobs of each vehicle that has any."""
    gateways: Mapping[str, Jobs] = field(default_factory=dict)
    """All jobs of each active gateway."""
    locked_out: frozenset[str] = frozenset()
    revoked: tuple[str, ...] = ()
    """What the revocation list is made of."""

    @cached_property
    def urgent_digest(self) -> str:
        """Covers all but the members of jobs, which change often."""
        jobs = (self.open_jobs, self.labelled_jobs)
        return _digest(jobs, sorted(self.gateways.items()), sorted(self.locked_out), self.revoked)

    @cached_property
    def digest(self) -> str:
        """Covers everything."""
        return _digest(self.urgent_digest, sorted(self.members.items()))

    def widened_since(self, before: FleetRights) -> set[str]:
        """Return the jobs that somebody may hear who could not ``before``."""
        if before.locked_out - self.locked_out:
            return {*self.open_jobs, *self.labelled_jobs}
        jobs = set(self.open_jobs) - set(before.open_jobs)
        for now, then in ((self.members, before.members), (self.gateways, before.gateways)):
            for name, of in now.items():
                jobs.update(job for job in of if job not in then.get(name, ()))
        return jobs


def mark(digest: str) -> str:
    """Return the topic on which the control plane may publish only while the broker has loaded
    rights with this digest.
    """
    return f"{topics.ROOT}/_rights/{digest}"  # No job has such a name.


def cloud_acl(fleet: FleetRights | None) -> str:
    """Return the ACL of the cloud's broker; None: of a new one, where no node may do anything."""
    marks = () if fleet is None else (mark(fleet.digest), mark(fleet.urgent_digest))
    # The heartbeats' topics, to delete what the broker retains of a forgotten vehicle.
    written = (*ORDERS, TOPIC, *marks, topics.state(topics.ANY))
    control = Rights(frozenset(written), frozenset((*WATCHED, RESPONSE_TOPIC)))
    users = {CONTROL: control, AGGREGATOR: aggregator_rights()}
    for name, jobs in sorted(fleet.gateways.items()) if fleet else ():
        users[name] = node_rights(name, GATEWAY_ROLE, list(jobs))
    return _render(fleet, users)


def shard_acl(fleet: FleetRights, gateways: Collection[str]) -> str:
    """Return the ACL of the broker that these gateways share. Each serves its cell for the jobs
    that it has the labels for; a name that is no active gateway's gets no more than a vehicle.
    """
    users = {}
    for name in sorted(fleet.gateways.keys() & set(gateways)):
        jobs = fleet.gateways[name]
        own = node_rights(name, GATEWAY_ROLE, list(jobs), [_ANY])
        # The control plane does not reach this broker: gateways pass its signed orders on.
        more = {topics.CELLS, topics.jobs(_ANY), *map(topics.order, jobs)}
        more |= {topics.presence(job, name) for job in (topics.NO_JOB, *jobs)}
        # Also vehicles that have no job, or come for one that has no gateway yet.
        heard = {topics.state(_ANY), topics.log(_ANY)}
        users[name] = Rights(own.publish | more, own.subscribe | heard)
    return _render(fleet, users)


def reload_seconds(acl: str) -> float:
    """Estimate how long Mosquitto takes to load an ACL."""
    lines = acl.count("\n")
    return STEP_SECONDS * sqrt(max(1.0, lines / CACHED_LINES)) * acl.count("\nuser ") * lines


def _render(fleet: FleetRights | None, users: Mapping[str, Rights]) -> str:
    lines = [_HEAD]
    for name, rights in users.items():
        lines += [f"user {name}", *_rules("topic", rights.publish, rights.subscribe)]
    if fleet is not None:
        everybody = node_rights(_USER, "vehicle", list(fleet.open_jobs))
        lines += _rules("pattern", everybody.publish, everybody.subscribe)
        further = {jobs: _further_rules(jobs) for jobs in set(fleet.members.values())}
        for name, jobs in sorted(fleet.members.items()):
            lines += [f"user {name}", further[jobs].replace(_USER, name)]
        for name in sorted(fleet.locked_out):
            lines += [f"user {name}", "topic deny #"]
    return "\n".join(lines) + "\n"


def _further_rules(jobs: Jobs) -> str:
    """Return what a member of these jobs may do besides what everybody may."""
    member, anybody = node_rights(_USER, "vehicle", list(jobs)), node_rights(_USER, "vehicle", [])
    publish, subscribe = member.publish - anybody.publish, member.subscribe - anybody.subscribe
    return "\n".join(_rules("topic", publish, subscribe))


def _rules(kind: str, publish: Iterable[str], subscribe: Iterable[str]) -> Iterator[str]:
    # Reading first: it is checked for each receiver, and writing once.
    yield from (f"{kind} read {topic}" for topic in sorted(subscribe))
    yield from (f"{kind} write {topic}" for topic in sorted(publish))


def _digest(*parts: object) -> str:
    return hashlib.sha256(repr(parts).encode()).hexdigest()[:32]
