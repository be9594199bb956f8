"""Answers a shard's check-in or removes the shard, and tells the broker about its gateways."""

from collections.abc import Callable, Iterable
from contextlib import suppress

from hetertrain_cloud.control import depots, shards
from hetertrain_cloud.control.access.pki.authority import hosts_of
from hetertrain_cloud.control.db.problems import ProblemError
from hetertrain_cloud.control.db.tables import Node, Shard
from hetertrain_cloud.control.plane import ControlPlane
from hetertrain_cloud.control.settings import split_hosts
from hetertrain_cloud.schemas.fleet import CellShown
from hetertrain_core.base.errors import CredentialError
from hetertrain_core.identity.check_in import Instructions
from hetertrain_core.identity.security import read_certificate


def check_in(plane: ControlPlane, text: str, signature: str) -> Instructions:
    """Store a signed check-in, and return the cell's jobs, certificates and access rights.

    Raises:
        ProblemError: as ``cells.authenticate`` and ``cells.check_in``.
    """
    said = None
    try:
        with plane.change("check-in") as change:
            said, node = shards.authenticate(change, text, signature)
            cell = shards.check_in(change, said, node, _reserved_hosts(plane))
            jobs, changed = shards.assign_jobs(change, plane.authority, cell, node)
            if cell.is_depot:
                depots.note_check_in(change.transaction, cell, said, change.now)
            newest = depots.newest_order(change.transaction)
    except ProblemError as error:
        if said is not None and said.is_depot:
            why = depots.clock_problem(said.at, plane.now()) or error.detail
            with plane.database.begin() as transaction:
                depots.note_refusal(transaction, said.name, why)
        raise
    _update_access(plane, changed, must_succeed=False)
    if cell.is_depot:  # It may not ask again for hours.
        plane.acl.rights(is_exact=True)
    rights = plane.acl.files(said.rights_digest, shards.gateway_names(cell), cell.name)
    if cell.is_depot and rights is None:
        with plane.database.begin() as transaction:
            depots.note_heard(transaction, cell.name, Shard.rights_heard, newest)
    return Instructions(
        is_to_drain=cell.is_to_drain,
        is_depot=cell.is_depot,
        jobs=jobs,
        broker_host=plane.advertised.host,
        broker_port=plane.advertised.port,
        broker_websocket_path=plane.advertised.websocket_path,
        broker_ca=plane.advertised.ca,
        retired_broker_hosts=plane.advertised.retired_hosts,
        certificate=shards.broker_certificate(
            plane.authority, node, cell.host, said.broker_certificate, plane.now()
        ),
        rights=rights,
    )


def describer(plane: ControlPlane) -> Callable[[Shard], CellShown]:
    """Return a function that describes cells as they are now."""
    now, records = plane.now(), {each.name: each for each in plane.depots()}
    return lambda cell: shards.describe(cell, now, plane.live, records.get(cell.name))


def remove(plane: ControlPlane, actor: str, name: str, *, is_forced: bool) -> None:
    """Forget a cell, and take its gateways' rights.

    Raises:
        ProblemError: as ``cells.remove``; 503, the broker has not confirmed it.
    """
    with plane.change(actor) as change:
        nodes = shards.remove(change, name, is_forced=is_forced)
    _update_access(plane, nodes, must_succeed=True)


def _reserved_hosts(plane: ControlPlane) -> set[str]:
    """Return every name by which the API or the cloud's broker may be reached."""
    hosts = {plane.advertised.host, *plane.retired_broker_hosts}
    for setting in plane.settings:
        if setting.name in ("hosts", "broker_host"):
            hosts.update(split_hosts(setting.value or ""))
    for path in plane.certificates.values():
        with suppress(CredentialError):  # The settings name the same hosts.
            hosts.update(hosts_of(read_certificate(path)))
    return hosts


def _update_access(plane: ControlPlane, nodes: Iterable[Node], *, must_succeed: bool) -> None:
    """Tell the broker; after a failure, upkeep tells it of all the rest."""
    for node in nodes:
        if (problem := plane.update_access(node)) is not None:
            if must_succeed:
                raise problem
            return
