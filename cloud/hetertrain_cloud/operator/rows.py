"""The columns of the commands that list things. ``calls.print_table`` explains the headings."""

import re
from typing import TYPE_CHECKING

from hetertrain_cloud.operator.calls import Row
from hetertrain_cloud.operator.summaries import (
    evaluation_state,
    latest_figures,
)
from hetertrain_cloud.text import (
    audit_text,
    depot_text,
    figure_text,
    job_text,
    node_text,
    production_text,
    query_text,
    release_text,
)
from hetertrain_cloud.text.description import counts
from hetertrain_cloud.text.labels import label
from hetertrain_core.protocol.software import OLDEST_SUPPORTED, OUTDATED

if TYPE_CHECKING:
    from hetertrain_cloud.schemas.enrolment_tokens import ClaimShown
    from hetertrain_cloud.schemas.fleet import CellShown, GatewayShown
    from hetertrain_cloud.schemas.jobs import JobShown, RefusalShown
    from hetertrain_cloud.schemas.nodes import NodeShown
    from hetertrain_cloud.schemas.queries import QuestionListed
    from hetertrain_cloud.schemas.releases import ReleaseShown, VehicleShown
    from hetertrain_cloud.schemas.system import Entry, SupervisorShown
    from hetertrain_cloud.schemas.users import TokenShown, UserShown
    from hetertrain_cloud.schemas.versions import Group, ResultShown, VersionShown


def node_row(node: NodeShown) -> Row:
    """Return a row of ``node list``."""
    return {
        "name": node.name,
        "role": label(node.role),
        "state": node.state,
        "labels": node.labels,
        "software": node.software,
        "online": node.live and node.live.is_online,
        "status": node_text.state(node),
        "version": node_text.version(node),
        "declined jobs?": node.live and node.live.refused_jobs,
    }


def upgrade_note(node: NodeShown) -> str:
    """Return the line below ``node list`` for an outdated node, which is the same for all."""
    live = node.live
    software = live.agent if live and live.is_online else node.software
    if node.state != "active" or software not in OUTDATED:
        return ""
    return (
        f"Nodes with software before {OLDEST_SUPPORTED} are refused: upgrade them. "
        "They keep their models and queued updates."
    )


def gateway_row(gateway: GatewayShown) -> Row:
    """Return a row of ``gateway list``."""
    state = node_text.gateway_state(gateway)
    return {
        "name": gateway.name,
        "online": gateway.is_online,
        "job": gateway.job,
        "status": state,
        "nodes": counts(gateway.members) or None,
        "own broker": gateway.has_own_broker,
        "version": node_text.gateway_version(gateway),
        "backlog": node_text.gateway_backlog(gateway),
        "detail?": state.note,
    }


def shard_row(cell: CellShown) -> Row:
    """Return a row of ``shard list``."""
    return {
        "name": cell.name,
        "host": cell.host,
        "port": cell.port,
        "state": depot_text.state(cell),
        "up": cell.is_up,
        "depot": cell.is_depot,
        "drain requested": cell.is_to_drain,
        "vehicles": cell.sessions,
        "backlog": depot_text.backlog(cell),
        "last seen": cell.seen_at,
    }


def shard_note(cell: CellShown) -> str:
    """Return what ``shard list`` says of a depot below its table."""
    text = depot_text.trouble(cell.depot) if cell.depot else ""
    return text and f"{text}."


def enrolment_token_row(claim: ClaimShown) -> Row:
    """Return a row of ``enrolment-token list``."""
    return {
        "id": claim.id,
        "role": label(claim.role),
        "node": claim.node,
        "labels": claim.labels,
        "uses": claim.uses,
        "max uses": claim.uses_max,
        "expires at": claim.expires_at,
        "revoked at": claim.revoked_at,
    }


def job_row(job: JobShown) -> Row:
    """Return a row of ``job list``."""
    return {
        "name": job.name,
        "state": job_text.state(job),
        "version": job_text.version(job),
        "versions per hour": job.versions_per_hour,
        "vehicles online": job_text.vehicles_online(job),
        "metrics": latest_figures(job) or None,
        "coverage?": job_text.coverage(job) if job.version and not job.history_error else None,
        "status": job.waiting_for.text,
    }


def supervisor_row(supervisor: SupervisorShown) -> Row:
    """Return a row of ``supervisor list``."""
    return {
        "name": supervisor.name,
        "live": supervisor.is_live,
        "last seen": supervisor.seen_at,
        "jobs": supervisor.jobs,
    }


def version_row(version: VersionShown) -> Row:
    """Return a row of ``version list``."""
    return {
        "version": version.version,
        "at": version.at,
        "seconds": version.seconds,
        "updates": version.num_updates,
        "nodes": version.num_nodes,
        "sync": version.sync,
        "epsilon?": version.privacy and figure_text.epsilon(version.privacy),
        "key holder?": version.privacy and figure_text.key_holder(version.privacy),
        "metrics": figure_text.figures(version.metrics, version.evaluation) or None,
        "evaluation": evaluation_state(version),
        "model available": version.is_kept,
        "kept": version.is_promoted,
        "best": version.is_best,
        "discarded?": version.is_discarded or None,
    }


def group_row(group: Group) -> Row:
    """Return a row of ``version groups``."""
    return {
        "label": group.label,
        "nodes": group.nodes,
        "metrics*": _metric_texts(group),
        "basis": figure_text.group_basis(group),
        "problems": figure_text.group_problems(group) or None,
    }


def result_row(result: ResultShown) -> Row:
    """Return a row of ``version results``."""
    return {
        "node": result.node,
        "metrics*": _metric_texts(result),
        "basis?": result.basis,
        "examples": result.examples,
        "agreement?": result.agreement,
        "outlier?": "yes" if result.outlier else None,
        "problem": result.problem,
        "query?": result.question,
    }


def release_row(release: ReleaseShown) -> Row:
    """Return a row of ``release list``."""
    field = release.field
    in_field = (
        f"{production_text.brief(field)}, {production_text.state(field.state)}"
        if field.vehicles
        else None
    )
    if field.shortfall and field.state != "decayed":
        in_field = f"{production_text.brief(field)}, underperforms".removeprefix(", ")
    return {
        "name": release.name,
        "version": release.version,
        "state": release_text.state(release),
        "stage": release_text.stage(release),
        "vehicles": counts(release.vehicles) or None,
        "passed": release_text.num_passed(release),
        "unchecked?": release.unchecked,
        "failed": release.worse,
        "production error?": in_field,
        "files?": release_text.UNVERIFIED if release.export_caveat else None,
        "reason": release.reason,
    }


def vehicle_row(vehicle: VehicleShown) -> Row:
    """Return a row of ``release vehicles``."""
    return {
        "name": vehicle.name,
        "state": release_text.vehicle_state(vehicle),
        "result": release_text.verdict(vehicle),
        "disagreement?": release_text.vehicle_disagreement(vehicle) or None,
        "ratio?": release_text.vehicle_ratio(vehicle) or None,
        "production error?": vehicle.recent and production_text.value_text(vehicle.recent.value),
        "reports": vehicle.reports,
        "metrics*": _metric_texts(vehicle),
        "detail": vehicle.why,
    }


def query_row(question: QuestionListed) -> Row:
    """Return a row of ``query list``."""
    asked = question.evaluation
    return {
        "name": question.name,
        "state": query_text.state(question),
        "subject": f"version {asked.version} of {asked.job}" if asked else question.file,
        "columns": [column.name for column in question.columns],
        "epsilon": query_text.epsilon(question),
        "key holder": question.key_holder,
        "answered": question.answered,
        "refused": question.refused,
        "sampled": question.sampled,
        "closes at": question.closes_at,
    }


def refusal_row(refusal: RefusalShown) -> Row:
    """Return a row of ``refusal list``."""
    return {
        "at": refusal.at,
        "count": refusal.count,
        "node": refusal.node,
        "seq": refusal.seq,
        "base version": refusal.base_version,
        "reason": refusal.reason,
        "detail": refusal.detail,
    }


def audit_row(entry: Entry) -> Row:
    """Return a row of ``audit list``."""
    return {
        "number": entry.number,
        "at": entry.at,
        "actor": re.sub("^claim ", "enrolment token ", entry.actor),
        "action": audit_text.change(entry),
        "kind": label(entry.kind),
        "object": entry.object,
    }


def user_row(user: UserShown) -> Row:
    """Return a row of ``user list``."""
    return {
        "name": user.name,
        "role": user.role,
        "active": user.is_active,
        "locked until": user.locked_until,
        "created at": user.created_at,
        "subject?": user.subject,
    }


def token_row(token: TokenShown) -> Row:
    """Return a row of ``token list``."""
    return {
        "id": token.id,
        "user": token.user,
        "label": token.label,
        "scopes": token.scopes,
        "expires at": token.expires_at,
        "revoked at": token.revoked_at,
    }


def _metric_texts(item: Group | ResultShown | VehicleShown) -> dict[str, str]:
    return {name: figure_text.number(value) for name, value in figure_text.measured(item).items()}
