"""The operator's commands.

Every command loads this module, so keys, packages and response models are imported on use.
"""

import argparse
import sys
from pathlib import Path
from typing import TYPE_CHECKING

from hetertrain._cli import PARAMETERS, Command, KeyValues
from hetertrain._cli.command import api_name
from hetertrain_cloud.client import routes
from hetertrain_cloud.client.parsing import as_sent
from hetertrain_cloud.operator import calls, rows
from hetertrain_cloud.operator.access.broker_definitions import BROKER_DEFINITIONS
from hetertrain_cloud.operator.access.forget_command import FORGET
from hetertrain_cloud.operator.access.login import (
    add_health_arguments,
    add_login_arguments,
    read_password,
    reauthenticated,
    run_health,
    run_login,
)
from hetertrain_cloud.operator.answers import reading_answers
from hetertrain_cloud.operator.calls import (
    argument,
    call,
    command,
    deletion,
    listing,
    print_json,
    print_table,
    show,
)
from hetertrain_cloud.operator.jobs.job_deletion import DELETE_COMMAND
from hetertrain_cloud.operator.jobs.scaling import SCALING
from hetertrain_cloud.operator.jobs.tracking import run_track
from hetertrain_cloud.operator.new.new_task import NEW
from hetertrain_cloud.operator.queries.query_commands import BOUNDS, QUESTION_COMMANDS
from hetertrain_cloud.operator.releases.publisher_commands import (
    add_publisher,
    add_revoke_arguments,
    add_url,
    create_at_login,
    run_announce,
    run_create,
    run_fingerprint,
    run_list,
    run_revoke,
)
from hetertrain_cloud.operator.releases.release_commands import PUBLISHER, RELEASE_COMMANDS
from hetertrain_cloud.operator.summaries import (
    node_note,
    show_job,
    show_node,
    show_version,
)
from hetertrain_cloud.operator.transport import Client
from hetertrain_core.base.acceptance import JOB_REFUSALS, TASK_REFUSALS, accept_option
from hetertrain_core.base.text import many, printable
from hetertrain_core.protocol.messages import Reason
from hetertrain_core.storage.outputs import check_file

if TYPE_CHECKING:
    from hetertrain_cloud.schemas.enrolment_tokens import ClaimMade
    from hetertrain_cloud.schemas.nodes import LogTail
    from hetertrain_cloud.schemas.system import AlertShown

NEEDS = ()
"""An operator's machine has neither PyTorch nor the server's libraries."""
NOT_WHOLE = 1
"""Exit code of an audit trail that was altered."""


def _log_in(a: argparse.Namespace) -> int:
    run_login(a)
    return create_at_login(a) if a.as_publisher else 0


def _create_job(client: Client, a: argparse.Namespace) -> None:
    from hetertrain_cloud.operator.jobs.job_requests import create_job

    show_job(a, *create_job(client, a))


def _change_job(client: Client, a: argparse.Namespace) -> None:
    from hetertrain_cloud.operator.jobs.job_requests import change_job

    show_job(a, *change_job(client, a))


def _package_job(a: argparse.Namespace) -> int:
    from hetertrain_cloud.operator.jobs.job_package import write_job

    write_job(a)
    return 0


def _add_package_arguments(parser: argparse.ArgumentParser) -> None:
    task = argument("--task", required=True, help=TASK_HELP)
    output = argument(
        "--output", type=Path, required=True, metavar="DIR", help="the folder to write the files to"
    )
    for names, options in (NAME, FILE, task, output, SET, PRIORITY, DIRECTION, BOUNDS, *CODE):
        parser.add_argument(*names, **options)


def _is_downloaded_model(path: Path) -> bool:
    from safetensors import SafetensorError

    from hetertrain_cloud.store.checkpoints import metadata_of

    try:
        return {"format", "version", "digest"} <= set(metadata_of(path) or ())
    except SafetensorError:
        return False


def _download(client: Client, a: argparse.Namespace) -> None:
    check_file(a.to, _is_downloaded_model)
    num_bytes = client.http.download(routes.download_model(a.job, a.version).path, a.to)
    show(a, {"file": str(a.to), "bytes": num_bytes})


@reading_answers()
def _list_alerts(client: Client, a: argparse.Namespace) -> None:
    found = client.send(routes.list_alerts())
    if a.json:
        print_json(as_sent(found))
    else:
        sys.stdout.write("\n".join(map(_alert_text, found.items)) or "no active alerts\n")
    if (more := sum(found.by_code.values()) - len(found.items)) > 0:
        sys.stderr.write(f"not listed: {many(more, 'more alert')}; by_code in --json counts all\n")


def _alert_text(alert: AlertShown) -> str:
    """Return an alert as lines that are not wrapped, so that its commands can be copied."""
    since = f", since {alert.since:%Y-%m-%d %H:%M} UTC" if alert.since else ""
    lines = [f"{alert.severity}: {alert.code}{since}", alert.text, alert.advice]
    return "\n  ".join(map(printable, filter(None, lines))) + "\n"


@reading_answers()
def _count_software(client: Client, a: argparse.Namespace) -> None:
    fleet = client.send(routes.show_fleet(role=a.role))
    counts = fleet.by_software
    if a.json:
        print_json(counts)
    else:
        print_table([{"software": version, "nodes": num} for version, num in counts.items()])
    if more := fleet.left_out.get("by_software"):
        sys.stderr.write(f"not listed: {many(more, 'more version')}\n")


@reading_answers()
def _verify(client: Client, a: argparse.Namespace) -> int:
    found = client.send(routes.verify_entries())
    show(a, as_sent(found))
    return 0 if found.broken_at is None else NOT_WHOLE


def _create_user(client: Client, a: argparse.Namespace) -> None:
    password = read_password(a.new_password_file, f"Password of {a.name}: ")
    body = {"name": a.name, "password": password, "role": a.role}
    with reauthenticated(client, a) as (admin, own_password):
        request = routes.create_user(body=body | {"own_password": own_password})
        show(a, as_sent(admin.send(request)))


def _change_user(client: Client, a: argparse.Namespace) -> None:
    body: dict[str, object] = {} if a.role is None else {"role": a.role}
    body |= {} if a.active is None else {"is_active": a.active}
    if a.new_password_file is not None:
        body["password"] = read_password(a.new_password_file, "")
    with reauthenticated(client, a) as (admin, own_password):
        request = routes.change_user(a.name, body=body | {"own_password": own_password})
        show(a, as_sent(admin.change(request)))


def _checked_token(client: Client, made: ClaimMade) -> ClaimMade:
    from hetertrain_cloud.operator.access.enrolment_token import checked_token

    return checked_token(client, made)


def _print_log(_a: argparse.Namespace, log: LogTail) -> None:
    sys.stdout.writelines(f"{printable(line)}\n" for line in log.lines)


NAME = argument("name", help="the name")
LABELS = argument(
    "--label", dest="labels", action=KeyValues, default={}, metavar="KEY=VALUE", help="a label"
)
ROLE = {"type": api_name, "choices": ("vehicle", "gateway", "edge"), "metavar": "{vehicle,gateway}"}
"""The API calls a gateway's role "edge"."""
KIND = argument("--role", **ROLE, help="filter by role")
USER_ROLES = ("viewer", "operator", "releaser", "admin")
RIGHTS = (
    *(f"{kind}:read" for kind in ("audit", "logs", "metrics", "settings")),
    *(
        f"{kind}:{verb}"
        for kind in ("claims", "jobs", "nodes", "releases", "users", "versions")
        for verb in ("read", "write")
    ),
    "releases:rollback",
)
"""For the help only: the control plane checks them, and a newer one may know more."""
JOB = argument("job", help="the job's name")
VERSION = argument("version", type=calls.version, help="the version's number, best or latest")
FILE = argument("file", type=Path, nargs="?", help="a TOML or JSON file of options")
PRIORITY = argument(
    "--priority",
    type=int,
    help="a vehicle that is eligible for several jobs takes the highest priority; equal jobs "
    "share the fleet",
)
DIRECTION = argument(
    "--headline-direction",
    choices=("min", "max"),
    help="whether a lower or a higher headline metric is better",
)
SET = argument("--set", **PARAMETERS)
TASK_HELP = "send this code to the vehicles: FILE.py, FOLDER or MODULE:CLASS"
TASK = argument("--task", help=TASK_HELP)
CODE = (
    argument("--scaling", **SCALING),
    argument(
        "--sample",
        type=Path,
        help="a folder of sample vehicle data, to test the task and measure its releases",
    ),
    argument(
        "--hub-files",
        action="store_true",
        help="run the task once with network access, and sign the files that it loads from "
        "Hugging Face or torch.hub into the package",
    ),
    argument(
        "--skip-export", action="store_true", help="send the task without checking its export"
    ),
    argument("--accept", **accept_option(TASK_REFUSALS | JOB_REFUSALS)),
    PUBLISHER,
    argument(
        "--initial-model",
        metavar="MODEL",
        help="start from a safetensors file, job:NAME (its best version), job:NAME@VERSION or "
        "release:NAME, converted to the model of --task",
    ),
    argument(
        "--new-run",
        action="store_true",
        help="start even if vehicles hold versions of an earlier job with this name",
    ),
)
PASSWORDS = (
    argument(
        "--password-file",
        type=Path,
        help="read your own password from this file instead of prompting",
    ),
    argument("--new-password-file", type=Path, help="read the user's new password from this file"),
)
COMMANDS = (
    BROKER_DEFINITIONS,
    NEW,
    Command(
        name="login",
        help="log in at a control plane, or create its first admin",
        run=_log_in,
        add_arguments=add_login_arguments,
    ),
    Command(
        name="publisher create",
        help="authorise a publisher to send code to vehicles; the first use creates the fleet key",
        run=run_create,
        add_arguments=add_publisher,
    ),
    Command(
        name="publisher revoke",
        help="revoke a publisher's right to send code",
        run=run_revoke,
        add_arguments=add_revoke_arguments,
    ),
    Command(
        name="publisher announce",
        help="send the list of publishers to all vehicles, if `publisher revoke` could not",
        run=run_announce,
        add_arguments=add_url,
    ),
    Command(
        name="publisher fingerprint",
        help="print the fleet key's fingerprint, which a vehicle needs to enrol",
        run=run_fingerprint,
    ),
    Command(name="publisher list", help="list who may send code", run=run_list),
    Command(
        name="health",
        help="check whether a control plane is ready",
        run=run_health,
        add_arguments=add_health_arguments,
    ),
    listing(
        "node list",
        "list nodes",
        routes.list_nodes,
        rows.node_row,
        argument(
            "--state",
            choices=("pending", "active", "revoked", "decommissioned"),
            help="filter by state",
        ),
        KIND,
        argument("--label", metavar="KEY=VALUE", help="filter by label"),
        argument(
            "--cell", help="only the nodes of this gateway; cloud: those that connect directly"
        ),
        argument("--software", metavar="VERSION", help="filter by last reported software version"),
        argument(
            "--sort",
            choices=("name", "version", "updates", "bytes_up", "seen"),
            help="the sort key (name)",
        ),
        argument("--descending", action="store_true", help="sort in descending order"),
        note=rows.upgrade_note,
    ),
    command("node software", "count active nodes by software version", _count_software, KIND),
    call("node show", "show a node", routes.show_node, NAME, prints=show_node),
    call("node log", "show the end of a node's log", routes.read_node_log, NAME, prints=_print_log),
    call(
        "node label", "change a node's labels", routes.change_node, NAME, LABELS, prints=show_node
    ),
    call("node approve", "approve a pending node", routes.approve_node, NAME, prints=show_node),
    call("node revoke", "revoke all access of a node", routes.revoke_node, NAME, prints=show_node),
    call("node decommission", "retire a node", routes.decommission_node, NAME, prints=show_node),
    FORGET,
    listing(
        "gateway list",
        "list gateways and count their nodes",
        routes.list_gateways,
        rows.gateway_row,
    ),
    listing(
        "shard list",
        "list the shards and depots",
        routes.list_shards,
        rows.shard_row,
        note=rows.shard_note,
    ),
    call("shard show", "show a shard and its gateways", routes.show_shard, NAME),
    call(
        "shard drain",
        "move a shard's vehicles to other shards, and forward its backlog",
        routes.drain_shard,
        NAME,
    ),
    call("shard resume", "return a drained shard to service", routes.resume_shard, NAME),
    deletion(
        "shard remove",
        "remove a drained shard, and decommission its gateways",
        routes.remove_shard,
        NAME,
        argument(
            "--force",
            action="store_true",
            help="remove it even if it is not drained, and lose its backlog",
        ),
    ),
    listing(
        "enrolment-token list",
        "list enrolment tokens",
        routes.list_enrolment_tokens,
        rows.enrolment_token_row,
    ),
    call(
        "enrolment-token create",
        "create an enrolment token",
        routes.create_enrolment_token,
        argument(
            "--role",
            **ROLE,
            default="vehicle",
            help="the nodes' role (vehicle)",
        ),
        argument(
            "--node", help="restrict the token to this node, which may have been enrolled before"
        ),
        LABELS,
        argument("--uses", type=int, default=1, help="how many nodes may enrol with it (1)"),
        argument(
            "--approval",
            dest="needs_approval",
            action="store_true",
            help="each node waits for approval",
        ),
        argument("--hours", type=int, default=24, help="validity period (24)"),
        argument(
            "--shard-host",
            dest="cell_hosts",
            action="append",
            metavar="HOST",
            help="for shards and depots: an allowed host, such as {node}.shards.example.org, "
            "or a network; may be repeated",
        ),
        adds=_checked_token,
        token=lambda made: (made.secret, made.claim.expires_at),
    ),
    deletion(
        "enrolment-token revoke",
        "revoke an enrolment token",
        routes.revoke_enrolment_token,
        argument("name", help="its id, from enrolment-token list"),
    ),
    listing("job list", "list jobs", routes.list_jobs, rows.job_row),
    call("job show", "the same as job status", routes.show_job, NAME, prints=show_job),
    call("job status", "show a job and what it waits for", routes.show_job, NAME, prints=show_job),
    command(
        "job create",
        "create a job",
        _create_job,
        NAME,
        FILE,
        SET,
        PRIORITY,
        DIRECTION,
        BOUNDS,
        TASK,
        *CODE,
        argument("--start", action="store_true", help="also start the job"),
    ),
    Command(
        name="job package",
        help="pack and sign a task into files for a backend to upload, without a cloud",
        run=_package_job,
        add_arguments=_add_package_arguments,
    ),
    command(
        "job change",
        "change a job's options or code",
        _change_job,
        NAME,
        FILE,
        SET,
        argument(
            "--unset",
            action="append",
            default=[],
            metavar="NAME",
            help="reset a task parameter to its default",
        ),
        PRIORITY,
        DIRECTION,
        BOUNDS,
        TASK,
        *CODE,
        argument(
            "--new-model",
            action="store_true",
            help="continue from an untrained model, which may have other tensors",
        ),
    ),
    call("job start", "start or continue a job", routes.start_job, NAME, prints=show_job),
    call("job pause", "pause a job", routes.pause_job, NAME, prints=show_job),
    call("job stop", "stop a job", routes.stop_job, NAME, prints=show_job),
    call(
        "job exclude",
        "exclude vehicles from a job's training and evaluation",
        routes.exclude_nodes,
        NAME,
        argument("nodes", nargs="+", metavar="NODE", help="a vehicle"),
        prints=show_job,
    ),
    call(
        "job include",
        "readmit excluded or suspended vehicles to a job, even if they are outliers",
        routes.include_nodes,
        NAME,
        argument("nodes", nargs="+", metavar="NODE", help="a vehicle"),
        prints=show_job,
    ),
    call(
        "job move",
        "move a job to another supervisor",
        routes.move_job,
        NAME,
        argument(
            "--to",
            metavar="SUPERVISOR",
            help="the target supervisor; unset: the least loaded other one",
        ),
        argument(
            "--force",
            action="store_true",
            help="move it without its journal: continue from the newest checkpoint, and lose "
            "what followed",
        ),
        prints=show_job,
    ),
    listing(
        "supervisor list",
        "list supervisors and their jobs",
        routes.list_supervisors,
        rows.supervisor_row,
    ),
    DELETE_COMMAND,
    listing(
        "version list",
        "list a job's versions",
        routes.list_versions,
        rows.version_row,
        JOB,
        argument(
            "--best",
            dest="is_best",
            action="store_const",
            const="true",
            help="only the one with the best headline metric",
        ),
    ),
    listing(
        "version groups",
        "show a version's metrics, grouped by each node label that has at most 50 values",
        routes.list_groups,
        rows.group_row,
        JOB,
        VERSION,
        argument("--by", metavar="LABEL", help="group by this label only, such as region"),
    ),
    listing(
        "version results",
        "list each node's evaluation of a version",
        routes.list_results,
        rows.result_row,
        JOB,
        VERSION,
        note=node_note,
    ),
    call(
        "version show",
        "show a version",
        routes.show_version,
        JOB,
        VERSION,
        prints=show_version,
    ),
    call(
        "version keep",
        "keep a version permanently; this releases nothing",
        routes.keep_version,
        JOB,
        VERSION,
        prints=show_job,
    ),
    call(
        "version rollback",
        "roll a job back to a version",
        routes.roll_back,
        JOB,
        VERSION,
        prints=show_job,
    ),
    command(
        "version download",
        "download a version's model (safetensors)",
        _download,
        JOB,
        VERSION,
        argument("to", type=Path, help="the file to write"),
    ),
    *RELEASE_COMMANDS,
    *QUESTION_COMMANDS,
    command(
        "track",
        "stream a job's metrics and parameters to MLflow or TensorBoard, until interrupted",
        run_track,
        JOB,
        argument("--to", choices=("mlflow", "tensorboard"), required=True, help="the tracker"),
        argument("--at", help="MLflow's address, or TensorBoard's folder"),
        argument(
            "--experiment",
            metavar="NAME",
            help="the MLflow experiment, which several jobs can share (the job's name)",
        ),
        argument("--once", action="store_true", help="synchronise once, and exit"),
    ),
    command("alerts", "list active alerts and their remedies", _list_alerts),
    listing(
        "refusal list",
        "list the updates and messages that a job refused, newest first",
        routes.list_refusals,
        rows.refusal_row,
        JOB,
        argument("--node", help="filter by node"),
        argument("--reason", help=f"filter by reason: {', '.join(Reason)}"),
    ),
    listing(
        "audit list",
        "list audit entries, newest first",
        routes.list_entries,
        rows.audit_row,
        argument("--kind", type=api_name, help="filter by kind, such as job or enrolment-token"),
        argument("--object", help="filter by object name"),
        argument("--actor", help="filter by user"),
        argument(
            "--since",
            metavar="TIME",
            help="only entries since this time, such as 2026-01-31T08:00Z",
        ),
        argument("--until", metavar="TIME", help="only entries before this time"),
    ),
    command("audit verify", "check that no entry was altered", _verify),
    listing("user list", "list users", routes.list_users, rows.user_row),
    command(
        "user create",
        "add a user",
        _create_user,
        NAME,
        argument("--role", choices=USER_ROLES, required=True, help="the user's role"),
        *PASSWORDS,
    ),
    command(
        "user change",
        "change a user",
        _change_user,
        NAME,
        argument("--role", choices=USER_ROLES, help="the user's role"),
        argument(
            "--active",
            action=argparse.BooleanOptionalAction,
            default=None,
            help="whether the user may log in",
        ),
        *PASSWORDS,
    ),
    listing("token list", "list API tokens", routes.list_tokens, rows.token_row),
    call(
        "token create",
        "create an API token",
        routes.create_token,
        argument("label", metavar="name", help="a label for the token's purpose"),
        argument(
            "--scope",
            dest="scopes",
            action="append",
            required=True,
            metavar="RIGHT",
            help=f"a scope; may be repeated: {', '.join(RIGHTS)}",
        ),
        argument("--days", type=int, default=90, help="its validity, at most your login's (90)"),
        token=lambda made: (made.secret, made.token.expires_at),
    ),
    deletion(
        "token revoke",
        "revoke an API token",
        routes.revoke_token,
        argument("name", metavar="id", help="the token's id, as token list shows it"),
    ),
)
