"""Commands of the cloud."""

import argparse
import sys
from contextlib import closing
from dataclasses import asdict
from pathlib import Path

from hetertrain._cli import Command
from hetertrain._cli.broker_command import BROKER_RENEW
from hetertrain._cli.table import print_json
from hetertrain_cloud.backup import commands as backup
from hetertrain_cloud.cluster import commands as cluster
from hetertrain_core.base.config import Settings
from hetertrain_core.base.errors import SettingsError
from hetertrain_core.base.startup import large_imports

NEEDS = ("torch", "fastapi")
NOT_CLEAN = 1
"""The exit code where something is not what it should be."""
AUTHORITY_SETTINGS = ("state_directory", "authority_*")
STATE_SETTINGS = (*AUTHORITY_SETTINGS, "database_*", "store_*")
"""These say where the cloud keeps its state."""


def run_aggregator(arguments: argparse.Namespace) -> int:
    """Aggregate one job until stopped."""
    from hetertrain_cloud.aggregator.service import AggregatorService

    return AggregatorService(arguments.settings).run()


def add_replay_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the replay's flags."""
    parser.add_argument(
        "--json", action="store_true", help="print one JSON object and nothing else"
    )


def run_replay(arguments: argparse.Namespace) -> int:
    """Repeat a job's journal; say whether it gives the versions of its history."""
    from hetertrain_cloud.aggregator.private.journal import replay_private
    from hetertrain_cloud.aggregator.replay import replay
    from hetertrain_cloud.store.history import JobHistory
    from hetertrain_cloud.store.records.privacy_record import plan_of

    settings = arguments.settings
    layout = settings.first_model(on_result=lambda _: None).layout
    is_private = bool(plan_of(JobHistory(settings.directory)))
    found = (replay_private if is_private else replay)(settings.directory, layout)
    if arguments.json:
        print_json(asdict(found) | {"is_clean": found.is_clean})
    else:
        span = f"versions {found.first_version} to {found.last_version}, {found.updates} updates"
        faults = [f"version {version} replays to a different model" for version in found.different]
        faults += [f"update {seq} of {node} was counted twice" for node, seq in found.repeated]
        faults += [f"{found.damaged} records of the journal are damaged"] if found.damaged else []
        summary = f"{span}: {'clean' if found.is_clean else 'NOT clean'}"
        sys.stdout.write("\n".join([summary, *faults]) + "\n")
    return 0 if found.is_clean else NOT_CLEAN


def run_cloud(arguments: argparse.Namespace) -> int:
    """Be the cloud side until stopped."""
    with large_imports():
        from hetertrain_cloud.control.access.sso.relying_party import check_installation
        from hetertrain_cloud.server.supervisor import Supervisor

    arguments.settings.key_holders.check()
    if arguments.settings.runs_control:
        check_installation(arguments.settings)
    return Supervisor(arguments.settings).run()


def add_broker_files_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the flags of the broker's files."""
    parser.add_argument("--to", type=Path, required=True, help="the folder to write into")
    parser.add_argument(
        "--broker-hosts", required=True, metavar="HOSTS", help="the broker's names and addresses"
    )
    parser.add_argument(
        "--shares-api-host",
        action="store_true",
        help="the broker is meant to have one of the API's hosts, so do not warn of that",
    )


def run_broker_files(arguments: argparse.Namespace) -> int:
    """Write certificates and first access rights for a Mosquitto."""
    from hetertrain_cloud.backup.resume import check_complete
    from hetertrain_cloud.control.access.pki.api_hosts import api_hosts, shared_host_warning
    from hetertrain_cloud.control.access.pki.authority import Authority
    from hetertrain_cloud.control.broker.first_files import write_broker_files
    from hetertrain_cloud.control.settings import split_hosts
    from hetertrain_core.identity.security import utc_now

    settings = arguments.settings
    check_complete(settings)
    authority = Authority(settings.authority, utc_now(), settings.authority_passphrase_file)
    hosts = split_hosts(arguments.broker_hosts)
    written = write_broker_files(authority, arguments.to, hosts, utc_now())
    sys.stderr.write(f"{arguments.to}: wrote {', '.join(written) or 'nothing: all files exist'}\n")
    sys.stderr.write("run `hetertrain broker renew` beside it, for its certificate and rights\n")
    warning = shared_host_warning(hosts, api_hosts(settings.host_names, settings.api_certificates))
    if warning and not arguments.shares_api_host:
        sys.stderr.write(f"warning: {warning}, or add --shares-api-host if this is intended\n")
    return 0


def run_authority_create(arguments: argparse.Namespace) -> int:
    """Create the fleet's authority and a token for the first admin, where they are missing."""
    from hetertrain_cloud.backup.resume import check_complete
    from hetertrain_cloud.control.access.pki.authority import Authority
    from hetertrain_cloud.server.bootstrap import BOOTSTRAP_FILE, new_token
    from hetertrain_core.identity.security import utc_now, write_private

    settings = arguments.settings
    check_complete(settings)
    folder = settings.authority
    before = set(folder.glob("*"))
    authority = Authority(folder, utc_now(), settings.authority_passphrase_file)
    if not (folder / BOOTSTRAP_FILE).exists():
        write_private(folder / BOOTSTRAP_FILE, new_token())
    written = ", ".join(sorted(path.name for path in set(folder.glob("*")) - before))
    sys.stderr.write(f"{folder}: wrote {written or 'nothing: all files exist'}\n")
    sys.stderr.write(f"fingerprint {authority.fingerprint()}\n")
    return 0


def run_authority_adopt(arguments: argparse.Namespace) -> int:
    """Make a PostgreSQL database accept another authority."""
    from hetertrain_cloud.control.access.pki.authority import CERTIFICATE_FILE
    from hetertrain_cloud.control.access.pki.shared_authority import bind, open_authority
    from hetertrain_core.identity.security import read_certificate, utc_now

    settings = arguments.settings
    read_certificate(settings.authority / CERTIFICATE_FILE)  # A wrong folder gets no new authority.
    authority = open_authority(settings, utc_now())
    with closing(settings.open_database()) as database:
        if not database.is_shared:
            raise SettingsError(
                "only a PostgreSQL database records its authority: set database_url"
            )
        database.migrate()
        with database.begin() as transaction:
            bind(transaction, authority, may_replace=True)
    sys.stderr.write(
        f"the database now belongs to the authority {authority.fingerprint()}; nodes of another "
        "one must enrol again\n"
    )
    return 0


def run_authority_extend(arguments: argparse.Namespace) -> int:
    """Give the fleet's authority another ten years, with the same key."""
    from hetertrain_cloud.control.access.pki.authority import CERTIFICATE_FILE, Authority
    from hetertrain_core.identity.security import read_certificate, utc_now

    settings = arguments.settings
    read_certificate(settings.authority / CERTIFICATE_FILE)  # A wrong folder gets no new authority.
    authority = Authority(settings.authority, utc_now(), settings.authority_passphrase_file)
    before = authority.expires_at
    authority.extend(utc_now())
    sys.stderr.write(
        f"valid until {authority.expires_at:%F}; fingerprint {authority.fingerprint()}\nRestart "
        "the cloud now, and create new enrolment tokens. Nodes and `broker renew` then fetch it.\n"
        f"After that and before {before:%F}: restart each broker, and give operators and "
        f"Prometheus the new {CERTIFICATE_FILE}.\n"
    )
    return 0


def _cloud_settings() -> type[Settings]:
    from hetertrain_cloud.control.settings import CloudSettings

    return CloudSettings


def _settings() -> type[Settings]:
    from hetertrain_cloud.aggregator.service import AggregatorSettings

    return AggregatorSettings


COMMANDS = (
    Command(
        name="cloud",
        help="run the cloud side: control plane, and an aggregator for each job",
        run=run_cloud,
        settings=_cloud_settings,
    ),
    Command(
        name="cloud replace-key-holder",
        help="abandon the lost ledger of the cloud's own key holder, which ends its private jobs",
        run=backup.run_replace,
        add_arguments=backup.add_replace_arguments,
        settings=_cloud_settings,
        shown_settings=(*STATE_SETTINGS, "key_holders_file"),
    ),
    Command(
        name="broker files",
        help="write certificates and initial access rights for a Mosquitto",
        run=run_broker_files,
        add_arguments=add_broker_files_arguments,
        settings=_cloud_settings,
        shown_settings=(*AUTHORITY_SETTINGS, "hosts", "tls_directory"),
    ),
    BROKER_RENEW,
    Command(
        name="authority create",
        help="create the fleet's authority and a token for the first admin, for replicas to share",
        run=run_authority_create,
        settings=_cloud_settings,
        shown_settings=AUTHORITY_SETTINGS,
    ),
    Command(
        name="authority adopt",
        help="make a PostgreSQL database accept another authority, while no control plane runs",
        run=run_authority_adopt,
        settings=_cloud_settings,
        shown_settings=(*AUTHORITY_SETTINGS, "database_*"),
    ),
    Command(
        name="authority extend",
        help="extend the fleet's CA certificate by ten years, with the same key",
        run=run_authority_extend,
        settings=_cloud_settings,
        shown_settings=AUTHORITY_SETTINGS,
    ),
    Command(
        name="backup",
        help="write the cloud's database, keys, jobs and files to one archive, while it runs",
        run=backup.run_backup,
        add_arguments=backup.add_backup_arguments,
        settings=_cloud_settings,
        shown_settings=STATE_SETTINGS,
    ),
    Command(
        name="restore",
        help="verify a backup, and restore it into an empty installation",
        run=backup.run_restore,
        add_arguments=backup.add_restore_arguments,
        settings=_cloud_settings,
        shown_settings=STATE_SETTINGS,
    ),
    Command(
        name="migrate",
        help="copy a stopped installation to PostgreSQL and S3, and verify the copy",
        run=cluster.run_migrate,
        add_arguments=cluster.add_migrate_arguments,
        settings=_cloud_settings,
        shown_settings=(*AUTHORITY_SETTINGS, "database_*"),
    ),
    Command(
        name="aggregator",
        help="aggregate one job until stopped",
        run=run_aggregator,
        settings=_settings,
    ),
    Command(
        name="replay",
        help="replay a job's journal and compare every version with its history",
        run=run_replay,
        add_arguments=add_replay_arguments,
        settings=_settings,
        shown_settings=("state_directory", "job", "task", "parameters", "initial_model"),
    ),
)
