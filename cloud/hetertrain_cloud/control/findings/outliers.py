"""The nodes whose results differ from their fleet's: what the alert, the job's status and a
version's results say of them. The job's aggregator decides (``evaluation.watch``).
"""

from dataclasses import dataclass

from sqlalchemy import select

from hetertrain_cloud.control.db.tables import Job, Node
from hetertrain_cloud.control.jobs.discarded import ancestry_of
from hetertrain_cloud.control.jobs.models import kept
from hetertrain_cloud.control.releases.released_versions import rolled_back_versions
from hetertrain_cloud.control.stores import Stores
from hetertrain_cloud.schemas.evaluations import OutlierShown
from hetertrain_cloud.store.records.code_record import model_start
from hetertrain_cloud.store.suspects import (
    ROLLBACKS_NOTE,
    SUSPECTS_NOTE,
    OwnRollback,
    Suspect,
)
from hetertrain_cloud.text.figure_text import number
from hetertrain_core.evaluation.outliers import OutlierEvidence


@dataclass(frozen=True, slots=True)
class Outlier:
    """A node that differs, for people."""

    node: str
    is_suspended: bool
    evidence: OutlierEvidence
    sound_version: int | None
    """The newest kept version from before it began to differ; None: there is none."""
    text: str
    advice: str


def outliers(stores: Stores, job: Job) -> list[Outlier]:
    """Return a job's nodes that differ, by name, without those that the operator has seen to."""
    given = job.specification
    if not given.get("evaluate_on_nodes") or given.get("outliers") == "ignore":
        return []
    history = stores.history(job.name)
    # A completed job has no further round to confirm what its last one found.
    named = {
        node: each
        for node, each in SUSPECTS_NOTE.read(history).items()
        if each.is_named or (each.num_differing and job.state == "completed")
    }
    if not named:
        return []
    with stores.database.read() as transaction:
        query = select(Node.name).where(Node.name.in_(named), Node.state != "active")
        gone = {*transaction.scalars(query), *(job.excluded or ()), *(job.included or ())}
    start = model_start(history)
    versions = {each for each in kept(stores.models(job.name)) if each >= start}
    versions = ancestry_of(stores, job).surviving(versions)
    versions -= rolled_back_versions(stores.database, job)
    rollbacks = ROLLBACKS_NOTE.read(history)
    caused = {node: each for each in rollbacks if each.version for node in each.nodes}
    return [
        _outlier(job.name, node, named[node], versions, caused.get(node))
        for node in sorted(named.keys() - gone)
    ]


def _outlier(
    job: str, node: str, suspect: Suspect, versions: set[int], rollback: OwnRollback | None
) -> Outlier:
    limit = -1 if suspect.sound_version is None else suspect.sound_version
    sound = max((version for version in versions if version <= limit), default=None)
    state = "differs from the fleet" + (" and is suspended" if suspect.is_suspended else "")
    advice = (
        "Check its sensors and units; an unusual but healthy vehicle looks the same. To exclude "
        f"it: `hetertrain job exclude {job} {node}`. If it is healthy: `hetertrain job include "
        f"{job} {node}`. "
    )
    if sound:
        advice += f"Version {sound} is the last from before it began to differ. If training has "
        advice += f"suffered since: `hetertrain version rollback {job} {sound}`."
    else:
        advice += "No trained version from before it began to differ is kept."
    text = f"{node} {state}: {evidence_text(suspect.evidence)}"
    if rollback is not None:
        text += (
            f". The other nodes found version {rollback.harmed} much worse than version "
            f"{rollback.to}, so the job rolled back to that, as version {rollback.version}; it "
            "does so only once for a node"
        )
    return Outlier(node, suspect.is_suspended, suspect.evidence, sound, text, advice)


def evidence_text(found: OutlierEvidence) -> str:
    """Say how a node's result compares with the fleet's."""
    text = f"at version {found.version} its {found.metric} is {number(found.value)}, and the "
    text += f"median of {found.nodes:,} nodes is {number(found.usual_value)}"
    if found.agreement is None or found.usual_agreement is None:
        return text
    return (
        f"{text}; the model's agreement with its data is {found.agreement:.2f}, and the median "
        f"is {found.usual_agreement:.2f} (1 is exact, 0 is unrelated)"
    )


def outlier_shown(found: Outlier) -> OutlierShown:
    """Describe a node that differs."""
    same = ("node", "is_suspended", "sound_version", "text", "advice")
    return OutlierShown.of(found.evidence, **{name: getattr(found, name) for name in same})
