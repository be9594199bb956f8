"""Random scenarios, to find what breaks a promise; and the smallest one that still does.

A seed alone decides the scenario and all that happens in it, so a seed replays a failure. A failing
scenario is made smaller by taking away one kind of trouble after the other, as long as it still
fails. Some seeds also run a fleet behind depots (``depots``), or send hostile values to a real
node (``hostile``).
"""

import random
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from hetertrain_core.base.errors import SettingsError
from hetertrain_core.learning.policy import SYNC_PRESETS
from hetertrain_lab.sim.invariants import ViolationError
from hetertrain_lab.sim.scenario import Scenario, parse_scenario
from hetertrain_lab.sim.simulator import simulate

Plain = dict[str, Any]
PRIVATE_SHARE = 0.25
"""Of the seeds give a private job."""
HOSTILE_EVERY, HOSTILE_SHARE = 25, 0.15
"""The last of so many seeds also sends this share of each field's hostile values to one node."""
HOSTILE = "hostile values: "
DEPOTS_EVERY, DEPOTS_AT = 4, 2
"""The seeds with this remainder also run ``depot_scenario``."""
DEPOTS = "behind depots: "


def random_scenario(seed: int, drops: tuple[str, ...] = ()) -> Scenario:
    """Make the scenario of a seed, without the troubles named in ``drops``."""
    rng = random.Random(f"fuzz {seed}")  # noqa: S311  # replayed, not secret
    plain: Plain = {
        "name": f"fuzz-{seed}",
        "policy": rng.choice(sorted(SYNC_PRESETS)),
        "seconds": rng.uniform(8.0, 25.0),
        "heartbeat_seconds": rng.choice([1.0, 2.0, 5.0]),
        "installed": rng.random() < 0.3,
        "vehicles": [_vehicles(rng)],
        "gateways": _links(rng) | _troubles(rng, 0.3) | {"count": rng.choice([0, 0, 1, 2])},
        "cloud": _crashes(rng, 0.4),
        "broker": _crashes(rng, 0.3),
        "sync": _rules(rng),
        "weights": {"fleet_share": rng.choice([0.0, 0.5, 1.0])},
        "learning": {"parameters": rng.choice([1, 7, 300, 3000])},
        "follow_link": rng.random() < 0.5,
    }
    # Drawn apart, so that all else of a seed's scenario stays as it was.
    plain["gateways"] |= _autonomy(random.Random(f"fuzz autonomy {seed}"))  # noqa: S311
    forms = random.Random(f"fuzz forward {seed}")  # noqa: S311
    plain["gateways"]["forward"] = forms.choice(["exact", "exact", "encoded", "bundle"])
    disks = random.Random(f"fuzz slow disks {seed}")  # noqa: S311
    for part in (*plain["vehicles"], plain["gateways"], plain["cloud"]):
        part["disk_seconds"] = disks.choice([None, None, (0.01, 0.1), (1.0, 8.0)])
    privacy = random.Random(f"fuzz privacy {seed}")  # noqa: S311
    if privacy.random() < PRIVATE_SHARE and "privacy" not in drops:
        _make_private(plain, privacy)
    for drop in drops:
        DROPS[drop](plain)
    return parse_scenario(plain)


def depot_scenario(seed: int, drops: tuple[str, ...] = ()) -> Scenario:
    """Make a seed's scenario with depots. It is slower and longer, as are its outages."""
    from hetertrain_lab.sim.stories.depots.fleet import SECONDS

    rng = random.Random(f"fuzz depots {seed}")  # noqa: S311  # replayed, not secret
    cars = _links(rng) | _troubles(rng, 0.5) | {"count": rng.randint(2, 4)}
    cars |= {"step_seconds": (4.0, rng.choice([4.0, 20.0])), "outage_seconds": (60.0, 900.0)}
    depots = _links(rng) | _crashes(rng, 0.7) | _autonomy(rng) | {"count": rng.choice([1, 1, 2])}
    depots |= {
        "uplink_outage_share": rng.choice([0.5, 0.7, 0.9]),
        "uplink_outage_seconds": (300.0, rng.choice([600.0, 1800.0])),
        "forward": rng.choice(["exact", "exact", "encoded", "bundle"]),
    }
    cloud, broker = _crashes(rng, 0.4), _crashes(rng, 0.3)
    for part in (cars, depots, cloud, broker):
        if "crash_seconds" in part:
            part["crash_seconds"] *= 40
    for part in (cars, depots, cloud):
        part["disk_seconds"] = rng.choice([None, (0.01, 0.1), (1.0, 8.0)])
    plain: Plain = {
        "name": f"depots-{seed}",
        "seconds": SECONDS,
        "heartbeat_seconds": 30.0,
        "vehicles": [cars],
        "gateways": depots,
        "cloud": cloud,
        "broker": broker,
        "learning": {"parameters": rng.choice([7, 300])},
    }
    for drop in drops:
        DROPS[drop](plain)
    return parse_scenario(plain)


def _vehicles(rng: random.Random) -> Plain:
    fastest = rng.choice([0.01, 0.05, 0.2])
    return (
        {
            "count": rng.randint(1, 6),
            "step_seconds": (fastest, fastest * rng.choice([1, 3, 10, 30])),
            "joins_within_seconds": rng.choice([0.0, 0.0, 10.0]),
        }
        | _links(rng)
        | _troubles(rng, 0.5)
        | {"roam_seconds": rng.choice([None, 1.0, 5.0])}
    )


def _links(rng: random.Random) -> Plain:
    # Not under the slowest tier: a link that is thinner than its tier assumes is swamped.
    slowest = rng.choice([7e4, 2e5, 2e6])
    links: Plain = {
        "rate_bits_per_second": (slowest, slowest * rng.choice([1, 10, 100])),
        "latency_seconds": rng.choice([0.001, 0.05, 0.5]),
    }
    for name in ("loss", "duplication", "reordering"):
        links[name] = rng.choice([0.0, 0.0, 0.02, 0.2])
    return links


def _troubles(rng: random.Random, likely: float) -> Plain:
    outages: Plain = {"outage_share": rng.choice([0.0, 0.0, 0.1, 0.4])}
    return outages | _crashes(rng, likely)


def _crashes(rng: random.Random, likely: float) -> Plain:
    if rng.random() >= likely:
        return {}
    return {"crash_seconds": rng.uniform(3.0, 20.0), "disk_loss": rng.choice([0.0, 0.0, 0.3])}


def _autonomy(rng: random.Random) -> Plain:
    return {
        "uplink_outage_share": rng.choice([0.0, 0.3, 0.7]),
        "uplink_outage_seconds": (1.0, rng.choice([3.0, 20.0])),
        "local_after_seconds": rng.choice([None, 0.0, 1.0]),
        "inbox_bytes_max": rng.choice([1 << 30, 1 << 30, 4000]),
    }


def _rules(rng: random.Random) -> Plain:
    rules: Plain = {
        "max_lag": rng.choice([0, 2, 8, 64]),
        "cut_fraction": rng.choice([1e-9, 0.25, 0.5, 1.0]),
        "sync_seconds": rng.choice([None, 2.0, 5.0]),
        "sync_deadline_seconds": rng.choice([0.2, 1.0, 3.0]),
        "sync_quorum": rng.choice([0.5, 1.0]),
        "hold_at_sync": rng.random() < 0.5,
    }
    some = {name: value for name, value in rules.items() if rng.random() < 0.5}
    return some | {"cut_seconds": rng.choice([0.5, 2.0, 10.0])}


def _make_private(plain: Plain, rng: random.Random) -> None:
    """Turn a random scenario into that of a private job, with the same kinds of trouble."""
    for key in ("policy", "installed", "sync", "weights"):
        del plain[key]
    (vehicles,), epsilon = plain["vehicles"], rng.choice([None, 1.0, 8.0, 8.0])
    vehicles |= {"count": vehicles["count"] + 2, "pinned": rng.random() < 0.75}
    if vehicles["pinned"] and epsilon is not None:
        vehicles["max_epsilon"] = rng.choice([None, epsilon, epsilon / 2])
    vehicles["roam_seconds"] = rng.choice([None, 10.0, 30.0])
    # A turn takes several round trips and syncs, and none of its work survives a crash.
    plain["seconds"] *= 8
    for part in (vehicles, plain["gateways"], plain["cloud"], plain["broker"]):
        if "crash_seconds" in part:
            part["crash_seconds"] *= 3
    plain |= {"pace_steps": rng.choice([1, 3]), "pace_seconds": rng.choice([2.0, 5.0])}
    plain["privacy"] = {
        "epsilon": epsilon,
        "noise": rng.choice(["independent", "correlated"]) if epsilon else "independent",
        "reports": rng.choice([2, 16, 64]),
        "versions": rng.choice([3, 80, 80]),
        "batch_min": rng.choice([2, 3]),
    }
    plain["key_holder"] = {
        "outage_share": rng.choice([0.0, 0.3]),
        "outage_seconds": (1.0, 10.0),
        "answer_seconds": rng.choice([(0.01, 0.1), (1.0, 5.0)]),
        "answer_loss": rng.choice([0.0, 0.3]),
    }


def _drop_links(name: str) -> Callable[[Plain], None]:
    def drop(plain: Plain) -> None:
        for group in (*plain["vehicles"], plain["gateways"]):
            group.pop(name, None)

    return drop


def _halve(plain: Plain) -> None:
    plain["vehicles"][0]["count"] = max(1, plain["vehicles"][0]["count"] // 2)


def _shorten(plain: Plain) -> None:
    plain["seconds"] /= 2


DROPS: dict[str, Callable[[Plain], object]] = {
    "privacy": lambda _plain: None,  # The scenario is never made private.
    "key-holder": lambda plain: plain.pop("key_holder", None),
    "gateways": lambda plain: plain.update(gateways={"count": 0}),
    "autonomy": lambda plain: plain["gateways"].update(
        uplink_outage_share=0.0, local_after_seconds=None, inbox_bytes_max=1 << 30
    ),
    "forms": lambda plain: plain["gateways"].update(forward="exact"),
    "broker": lambda plain: plain.update(broker={}),
    "cloud": lambda plain: plain.update(cloud={}),
    "rules": lambda plain: plain.update(sync={}),
    "loss": _drop_links("loss"),
    "duplication": _drop_links("duplication"),
    "reordering": _drop_links("reordering"),
    "outages": _drop_links("outage_share"),
    "crashes": _drop_links("crash_seconds"),
    "disks": _drop_links("disk_loss"),
    "slow-disks": lambda plain: [
        part.pop("disk_seconds", None)
        for part in (*plain["vehicles"], plain["gateways"], plain["cloud"])
    ],
    "tiers": lambda plain: plain.update(follow_link=False),
    "joins": _drop_links("joins_within_seconds"),
    "roaming": _drop_links("roam_seconds"),
    "half": _halve,
    "short": _shorten,
}
"""What can be taken out of a random scenario."""


def parse_drops(text: str) -> tuple[str, ...]:
    """Read names of ``DROPS`` with commas between.

    Raises:
        SettingsError: a name is unknown.
    """
    names = tuple(name for name in text.split(",") if name)
    unknown = [name for name in names if name not in DROPS]
    if unknown:
        raise SettingsError(f"--drop {unknown[0]} is unknown; known: {', '.join(DROPS)}")
    return names


@dataclass(frozen=True, slots=True)
class FailedScenario:
    """A scenario that breaks a promise, made as small as it goes."""

    seed: int
    drops: tuple[str, ...]
    message: str

    @property
    def replay(self) -> str:
        """The command that shows it again."""
        drops = f" --drop {','.join(self.drops)}" if self.drops else ""
        return f"hetertrain simulate --fuzz 1 --seed {self.seed}{drops}"


def fuzz_one(seed: int, drops: tuple[str, ...] = ()) -> FailedScenario | None:
    """Run one random scenario, and the depots and hostile values that some seeds have."""
    try:
        failure, (number, rest) = _run_scenario(seed, drops), divmod(seed + 1, HOSTILE_EVERY)
        if failure is None and seed % DEPOTS_EVERY == DEPOTS_AT:
            failure = _run_depots(seed, drops)
        return failure if failure or rest else _send_hostile_values(seed, number)
    except Exception as error:
        error.add_note(f"replay: {FailedScenario(seed, drops, '').replay}")
        raise


def _run_scenario(seed: int, drops: tuple[str, ...]) -> FailedScenario | None:
    try:
        simulate(random_scenario(seed, drops), seed)
    except ViolationError as violation:
        return FailedScenario(seed, drops, str(violation))
    return None


def _run_depots(seed: int, drops: tuple[str, ...]) -> FailedScenario | None:
    from hetertrain_lab.sim.stories.depots.fleet import (
        simulate_depots,  # It loads the code of releases.
    )

    try:
        if "gateways" not in drops:
            simulate_depots(depot_scenario(seed, drops), seed)
    except ViolationError as violation:
        return FailedScenario(seed, drops, f"{DEPOTS}{violation}")
    return None


def _send_hostile_values(seed: int, number: int) -> FailedScenario | None:
    from hetertrain_lab.sim.stories.hostile.story import (  # It loads all three nodes.
        ROLES,
        play_story,
    )

    try:
        play_story(ROLES[number % len(ROLES)], seed, HOSTILE_SHARE)
    except ViolationError as violation:
        return FailedScenario(seed, (), f"{HOSTILE}{violation}")
    return None


def minimise(failure: FailedScenario) -> FailedScenario:
    """Take away what the failure does not need."""
    if failure.message.startswith(HOSTILE):
        return failure  # It names its one value, and needs nothing of the scenario.
    run = _run_depots if failure.message.startswith(DEPOTS) else _run_scenario
    for name in [each for each in DROPS if each not in failure.drops]:
        smaller = run(failure.seed, (*failure.drops, name))
        if smaller is not None:
            failure = smaller
    return failure
