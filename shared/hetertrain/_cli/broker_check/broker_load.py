"""The flags with which ``hetertrain broker check`` is told of a fleet, and what it says of one."""

import argparse
from dataclasses import asdict, dataclass
from math import ceil
from typing import TYPE_CHECKING

from hetertrain_core.base.errors import SettingsError

if TYPE_CHECKING:
    from hetertrain._cli.broker_check.broker_properties import PropertyResult
    from hetertrain._cli.broker_check.demand import FleetLoad
    from hetertrain._cli.broker_check.load_check import BurstTest

BURST_SECONDS = 10.0
SETUP_SECONDS = 300.0
"""The default time for all but the bursts. It suffices at a round trip of a second."""
_NUMBERS: dict[str, tuple[type, float, float, str]] = {
    "vehicles": (int, 1, 1e7, "also test the rates of a fleet of this size, with bounded bursts"),
    "model_mb": (float, 1e-6, 4000, "megabytes of trained float32 parameters; needs --vehicles"),
    "online": (int, 1, 1e7, "how many vehicles are connected at the busiest time (default: all)"),
    "step_seconds": (float, 1e-6, 3600, "the time of one training step (default: 0.1)"),
    "pace_seconds": (float, 0.01, 86_400, "the job's pace_seconds, if it sets that option"),
    "gateways": (int, 0, 1e5, "how many gateways share the vehicles on this broker (default: 0)"),
    "burst_seconds": (float, 2, 300, "how long each rate is sustained (default: 10)"),
}
"""The type, least value, greatest value and help of each numeric flag."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the flags that describe a fleet and its bursts."""
    for name, (kind, _, _, text) in _NUMBERS.items():
        unit = "N" if kind is int else name.rpartition("_")[2].upper()
        parser.add_argument(_flag(name), type=kind, metavar=unit, help=text)
    parser.add_argument(
        "--vehicle-bandwidth-class",
        dest="vehicle_tier",
        metavar="CLASS",
        help="the vehicles' bandwidth class (default: t2)",
    )
    parser.add_argument(
        "--dry-run",
        action="store_true",
        default=None,
        help="print the fleet's rates and what the bursts would send, without connecting",
    )


def _flag(name: str) -> str:
    return "--" + name.replace("_", "-")


@dataclass(frozen=True, slots=True)
class LoadRequest:
    """The fleet that the user has described, and the duration of its bursts."""

    fleet: FleetLoad
    burst_seconds: float
    packet_bytes_max: int | None = None
    """The broker's Maximum Packet Size, once that is known."""

    @property
    def timeout_seconds(self) -> float:
        """The default time limit of the whole check, in which two rates may be tried twice."""
        return SETUP_SECONDS + 4 * self.burst_seconds

    @property
    def burst_tests(self) -> dict[str, BurstTest]:
        """The bursts, by the property that each tests."""
        from hetertrain._cli.broker_check.load_check import plan

        return plan(self.fleet, self.burst_seconds, self.packet_bytes_max)

    def report(self, user: str) -> dict[str, object]:
        """Return the fleet's needs and the bursts' bounds as fields for ``--json``."""
        from hetertrain._cli.broker_check.demand import demands
        from hetertrain._cli.broker_check.load_check import cost
        from hetertrain_core.protocol import topics

        needs = demands(self.fleet, self.packet_bytes_max)
        count, num_bytes = cost(self.burst_tests)
        return {
            "needs_per_second": [{"connection": k} | asdict(need) for k, need in needs.items()],
            "bursts": {"filter": topics.burst(user), "messages_max": count, "bytes_max": num_bytes},
        }

    def text(self, user: str) -> str:
        """Return the content of ``report`` for a terminal."""
        from hetertrain._cli.broker_check.demand import demands, size_text
        from hetertrain._cli.broker_check.load_check import OTHER_MESSAGES_MAX, cost
        from hetertrain_core.protocol import topics

        needs = demands(self.fleet, self.packet_bytes_max)
        count, num_bytes = cost(self.burst_tests)
        lines = [
            f"{'one connection':26}{'sends a second':28}receives a second",
            *(f"{kind:26}{need.sends!s:27} {need.receives}" for kind, need in needs.items()),
            f"The bursts publish at most {count:,} messages (about {size_text(num_bytes)})"
            f" on {topics.burst(user)}, and receive each once.",
            f"The rest of the check publishes fewer than {OTHER_MESSAGES_MAX} messages."
            " A hosted broker may bill for all of them.",
        ]
        return "\n".join(lines)


def requested(arguments: argparse.Namespace) -> LoadRequest | None:
    """Return the test of rates that the flags ask for, or None if they describe no fleet.

    Raises:
        SettingsError: a value is out of range, or the description is incomplete.
    """
    from hetertrain._cli.broker_check.demand import VEHICLE_TIER, FleetLoad
    from hetertrain_core.learning.tiers import TIERS

    names = (*_NUMBERS, "vehicle_tier", "dry_run")
    given = {name: value for name in names if (value := getattr(arguments, name)) is not None}
    if not given:
        return None
    if absent := [_flag(name) for name in ("vehicles", "model_mb") if name not in given]:
        raise SettingsError(f"{_flag(next(iter(given)))} needs {' and '.join(absent)}")
    for name, (_, least, most, _) in _NUMBERS.items():
        limit = given["vehicles"] if name in ("online", "gateways") else most
        if not least <= given.get(name, least) <= limit:
            raise SettingsError(
                f"{_flag(name)} must be from {least:g} to {limit:,.0f}, not {given[name]}"
            )
    if (tier := given.get("vehicle_tier", VEHICLE_TIER)) not in TIERS:
        raise SettingsError(
            f"--vehicle-bandwidth-class must be one of {', '.join(TIERS)}, not {tier!r}"
        )
    fleet = FleetLoad(
        vehicles=given["vehicles"],
        online=given.get("online", given["vehicles"]),
        model_bytes=ceil(1e6 * given["model_mb"]),
        tier=TIERS[tier],
        **{
            name: given[name]
            for name in given.keys() & {"step_seconds", "pace_seconds", "gateways"}
        },
    )
    return LoadRequest(fleet, given.get("burst_seconds", BURST_SECONDS))


def notes(results: dict[str, PropertyResult]) -> list[str]:
    """Return the remedies for a rate that is lacking, or else what a passed burst leaves open."""
    from hetertrain._cli.broker_check.broker_properties import RATE_REMEDIES, PropertyOutcome

    outcomes = {results[name].outcome for name in ("send_rate", "receive_rate")}
    if PropertyOutcome.LACKING in outcomes:
        return list(RATE_REMEDIES)
    if PropertyOutcome.PRESENT not in outcomes:
        return []
    return [
        "A burst does not establish a lasting rate, nor quotas for a whole account or for retained"
        " messages. Compare the fleet's rates with the broker's published limits, or raise"
        " --burst-seconds."
    ]
