"""``hetertrain broker definitions``: users and permissions for a RabbitMQ of the operator's."""

import argparse
import sys

from hetertrain._cli import Command
from hetertrain._cli.table import print_json
from hetertrain_core.base.errors import SettingsError


def _add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--cloud", action="store_true", help="include the users control and aggregator"
    )
    parser.add_argument(
        "--confine-gateways",
        action="store_true",
        help="let a gateway publish only to its own vehicles; their permissions must "
        "include the cells' inboxes",
    )
    for flag, text in (
        ("--vehicles", "vehicles to include"),
        ("--gateways", "gateways to include"),
        ("--jobs", "the jobs that these nodes may work on; unset: any"),
    ):
        parser.add_argument(flag, nargs="+", action="extend", metavar="NAME", help=text)


def _run(arguments: argparse.Namespace) -> int:
    from hetertrain_cloud.control.broker import access
    from hetertrain_cloud.control.broker.rabbitmq import definitions
    from hetertrain_core.identity.signing import RESERVED_NAMES
    from hetertrain_core.protocol import topics
    from hetertrain_core.protocol.messages import GATEWAY_ROLE

    nodes = [(name, "vehicle") for name in arguments.vehicles or ()]
    nodes += [(name, GATEWAY_ROLE) for name in arguments.gateways or ()]
    if not nodes and (arguments.jobs or not arguments.cloud):
        raise SettingsError("name --vehicles or --gateways, or give --cloud alone")
    jobs = [topics.check_name("job", job) for job in arguments.jobs or ()] or [topics.ANY]
    users, inboxes = {}, () if arguments.confine_gateways else (topics.ANY,)
    if arguments.cloud:
        users[access.CONTROL] = access.Rights(frozenset(access.ORDERS), frozenset(access.WATCHED))
        users[access.AGGREGATOR] = access.aggregator_rights()
    for name, role in nodes:
        if topics.check_name(role, name) in RESERVED_NAMES or name in users:
            raise SettingsError(f"{role} {name!r} is a reserved name, or is named twice")
        users[name] = access.node_rights(name, role, jobs, inboxes)
    if arguments.gateways and inboxes:
        sys.stderr.write("warning: gateways can publish to every node; see --confine-gateways\n")
    print_json(definitions(users))
    return 0


BROKER_DEFINITIONS = Command(
    name="broker definitions",
    help="print users and topic permissions for RabbitMQ to import",
    run=_run,
    add_arguments=_add_arguments,
)
