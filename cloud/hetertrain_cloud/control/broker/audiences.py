"""Groups jobs by the labels that they require, so that a broker stores their broadcast topics once
for each group instead of once for each node.
"""

import hashlib
import json
from collections.abc import Iterable, Mapping
from dataclasses import replace

from hetertrain_cloud.control.broker.access import Rights, broadcasts, own_rights
from hetertrain_cloud.control.db.tables import Job, Node


def fleet_rights(nodes: Iterable[Node], jobs: Iterable[Job]) -> dict[str, Rights]:
    """Return each node's rights, by its name."""
    # Joining an audience ends a node's session, so the one of all nodes exists without jobs, too.
    groups: dict[str, list[Job]] = {_name({}): []}
    for job in jobs:
        groups.setdefault(_name(job.specification.get("eligible_labels", {})), []).append(job)
    names = {group: [job.name for job in members] for group, members in groups.items()}
    heard: dict[str, dict[str, frozenset[str]]] = {}
    rights = {}
    for node in nodes:
        if node.role not in heard:
            heard[node.role] = {group: broadcasts(node.role, names[group]) for group in groups}
        mine = [name for name, of in groups.items() if not (of and of[0].missing(node.labels))]
        of = (job for group in mine for job in names[group])
        own = own_rights(node.name, node.role, of)
        shared = {f"{node.role}-{group}": heard[node.role][group] for group in mine}
        rights[node.name] = replace(own, shared=shared)
    return rights


def _name(labels: Mapping[str, str]) -> str:
    return hashlib.sha256(json.dumps(labels, sort_keys=True).encode()).hexdigest()[:24]
