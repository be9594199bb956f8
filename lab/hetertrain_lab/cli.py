"""Commands of the lab."""

import argparse
import math
import os
import platform
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar

from pydantic import Field

import hetertrain_lab
from hetertrain._cli import PARAMETERS, Command
from hetertrain._cli.table import print_json, stdout_console
from hetertrain_cloud.operator.jobs.scaling import SCALING, scaling_parameters
from hetertrain_core.base.acceptance import TASK_REFUSALS, accept_option
from hetertrain_core.base.config import Settings
from hetertrain_core.base.errors import FindingsError, SettingsError

if TYPE_CHECKING:
    from hetertrain_lab.demo.run import DemoSettings

NEEDS = hetertrain_lab.NEEDS
VEHICLES, VEHICLES_WITH_CONSOLE = 12, 10
SECONDS = 60.0
"""How long the demo trains."""
VIOLATED = 1
"""Exit code of a simulation in which a promise was broken."""


def add_demo_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the demo's flags."""
    parser.add_argument(
        "--task", choices=("driving", "digits"), default="driving", help="the task to train"
    )
    parser.add_argument(
        "--vehicles",
        type=_at_least(2),
        metavar="N",
        help="number of vehicles (12; with a console: 10, half for each job)",
    )
    parser.add_argument(
        "--gateways",
        dest="edges",
        type=_at_least(0),
        default=2,
        metavar="M",
        help="gateways (2)",
    )
    parser.add_argument(
        "--seconds", type=float, metavar="S", help="training time (60; with a console: no end)"
    )
    parser.add_argument("--seed", type=_at_least(0), default=1, metavar="K", help="random seed (1)")
    parser.add_argument("--no-baseline", action="store_true", help="skip the synchronous baseline")
    parser.add_argument(
        "--output",
        type=Path,
        metavar="DIR",
        help="output directory (runs/demo; with a console nothing is kept)",
    )
    parser.add_argument(
        "--console", action="store_true", help="show the fleet in the admin console, until Ctrl-C"
    )
    add_json(parser)


def run_demo(arguments: argparse.Namespace) -> int:
    """Run the main job and print or show what came out."""
    from hetertrain_lab.demo.run import DemoSettings, run_demo

    is_live = arguments.console
    with tempfile.TemporaryDirectory(prefix="hetertrain-demo-") as temporary:
        settings = DemoSettings(
            task=arguments.task,
            num_vehicles=arguments.vehicles or (VEHICLES_WITH_CONSOLE if is_live else VEHICLES),
            num_edges=arguments.edges,
            seconds=arguments.seconds or (math.inf if is_live else SECONDS),
            seed=arguments.seed,
            has_baseline=not arguments.no_baseline,
            directory=arguments.output or Path(temporary if is_live else "runs/demo"),
            is_quiet=arguments.json,
        )
        if is_live:
            return _run_console_demo(settings)
        results = run_demo(settings)
    if arguments.json:
        print_results("demo", asdict(settings) | {"directory": str(settings.directory)}, results)
    return 0


def _run_console_demo(settings: DemoSettings) -> int:
    from hetertrain_lab.demo import console_demo

    def show(demo: console_demo.ConsoleDemo) -> None:
        if settings.is_quiet:
            where = {"url": demo.url, "name": demo.name, "password": demo.password}
            print_results("demo", {"console": True}, where)
            sys.stdout.flush()
        else:
            # A caller that sets a time is a program, or has a browser open already.
            console_demo.show_console(demo, opens_browser=settings.seconds == math.inf)

    console_demo.run_console_demo(settings, show)
    return 0


def _pairs(destination: str, text: str) -> dict[str, Any]:
    """Declare an option that collects ``NAME=VALUE`` pairs, as ``--set`` does."""
    return PARAMETERS | {"dest": destination, "help": text}


def add_try_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the trial's flags."""
    parser.add_argument(
        "task", help="your task: FILE.py, FILE.py:CLASS, a package FOLDER or MODULE:CLASS"
    )
    parser.add_argument(
        "--vehicles",
        type=_at_least(2),
        metavar="N",
        help="size of the fleet (8, or one for each subfolder of --data); a fleet that is larger "
        "than the data repeats it",
    )
    parser.add_argument(
        "--data",
        type=Path,
        metavar="PATH",
        help="a folder with a subfolder of any files for each vehicle; or a Parquet or CSV "
        "table, split among the vehicles",
    )
    parser.add_argument(
        "--by", default="", metavar="COLUMN", help="the column that names a row's vehicle"
    )
    parser.add_argument("--set", **PARAMETERS)
    parser.add_argument(
        "--compare",
        action="append",
        metavar="NAME=A,B,C",
        help="train with each of these values of one task parameter or job option, and mark the "
        "best; or compare sizes of the fleet, as vehicles=30,300",
    )
    parser.add_argument("--option", **_pairs("options", "a job option, as strategy=fedadam"))
    parser.add_argument(
        "--explain", action="store_true", help="find out why the fleet is behind pooled training"
    )
    parser.add_argument(
        "--equal-hardware", action="store_true", help="give all vehicles one step time and link"
    )
    # These abbreviated --epsilon and --output before the flags above made them ambiguous.
    parser.add_argument("--e", dest="epsilon", type=float, help=argparse.SUPPRESS)
    parser.add_argument(
        "--o", dest="output", type=Path, default=argparse.SUPPRESS, help=argparse.SUPPRESS
    )
    parser.add_argument("--scaling", **SCALING)
    parser.add_argument(
        "--steps",
        type=_at_least(1),
        metavar="N",
        help="training steps of each vehicle (as many as fit in two minutes)",
    )
    # These abbreviated --steps before --step-seconds made them ambiguous.
    parser.add_argument(
        "--st", "--ste", "--step", dest="steps", type=_at_least(1), help=argparse.SUPPRESS
    )
    parser.add_argument(
        "--step-seconds",
        type=float,
        metavar="S",
        help="how long a step takes on the median vehicle (measured on this machine)",
    )
    parser.add_argument(
        "--days", type=_at_least(1), metavar="N", help="train on trips for N days, not --steps"
    )
    parser.add_argument(
        "--minutes-a-day", type=float, metavar="M", help="how long a vehicle drives (40)"
    )
    parser.add_argument(
        "--trips-a-day", type=_at_least(1), metavar="N", help="number of trips a day (2)"
    )
    parser.add_argument(
        "--never-together", action="store_true", help="no two vehicles drive at the same time"
    )
    parser.add_argument(
        "--epsilon",
        type=float,
        metavar="E",
        help="compare a private job with a plain one; --steps are then those of a report (1 or 32)",
    )
    parser.add_argument(
        "--secure-aggregation", action="store_true", help="as --epsilon, with masks but no noise"
    )
    parser.add_argument(
        "--privacy", **_pairs("privacy", "another key of a job's [privacy], as reports=10")
    )
    parser.add_argument("--seed", type=_at_least(0), default=1, metavar="K", help="random seed (1)")
    parser.add_argument(
        "--device",
        default="auto",
        metavar="NAME",
        help="cpu, cuda or cuda:1 (auto: the GPU if there is one, and the CPU if that fails)",
    )
    parser.add_argument(
        "--output", type=Path, default=Path("runs/try"), metavar="DIR", help="output directory"
    )
    parser.add_argument(
        "--initial-model",
        metavar="MODEL",
        help="start from a safetensors file, job:NAME, job:NAME@VERSION or release:NAME",
    )
    parser.add_argument("--skip-export", action="store_true", help="do not check the export")
    parser.add_argument(
        "--skip-forecast", action="store_true", help="do not forecast traffic, CPU time and days"
    )
    parser.add_argument("--accept", **accept_option(TASK_REFUSALS))
    add_json(parser)


def run_try(arguments: argparse.Namespace) -> int:
    """Try a task on a small fleet."""
    from hetertrain_lab.trial.api import try_task
    from hetertrain_lab.trial.own_process import prepared_process
    from hetertrain_lab.trial.result import TrialResult
    from hetertrain_lab.trial.settings import read_comparison

    same = (
        "data by vehicles steps step_seconds days minutes_a_day trips_a_day never_together options "
        "explain equal_hardware epsilon secure_aggregation privacy seed skip_export output "
        "skip_forecast accept initial_model device"
    )
    given = {key: value for key, value in vars(arguments).items() if value is not None}
    compare, values = read_comparison(given.get("compare", ()))
    scaling = scaling_parameters(arguments.scaling, {*arguments.parameters, compare})

    def print_details(result: TrialResult) -> None:
        if arguments.json:
            print_results("try", {"task": arguments.task, "seed": arguments.seed}, result.details)

    try:
        with prepared_process():
            result = try_task(
                arguments.task,
                parameters=arguments.parameters | {name: repr(v) for name, v in scaling.items()},
                compare={compare: values} if compare else None,
                parallel=True,
                show=not arguments.json,
                **{key: given[key] for key in same.split() if key in given},
            )
    except FindingsError as error:
        print_details(error.result)
        raise
    print_details(result)
    return 0


def run_broker(arguments: argparse.Namespace) -> int:
    """Be the embedded broker until interrupted."""
    from hetertrain_core.link.service import Mailbox
    from hetertrain_core.transport.brokers.broker import EmbeddedBroker

    mailbox: Mailbox[None] = Mailbox()
    mailbox.stop_on_signals()
    with tempfile.TemporaryDirectory(prefix="hetertrain-broker-") as directory:
        settings = arguments.settings
        with EmbeddedBroker(Path(directory), settings.port) as broker:
            sys.stderr.write(f"broker listens on {broker.host}:{broker.port}\n")
            while mailbox.take(time.monotonic() + 3600.0) is None:
                continue
    return 0


def add_simulate_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the simulator's flags."""
    from hetertrain_core.learning.policy import SYNC_PRESETS

    parser.add_argument("scenario", type=Path, nargs="?", help="what to simulate (TOML)")
    parser.add_argument("--seed", type=_at_least(0), default=1, metavar="K", help="random seed (1)")
    parser.add_argument(
        "--policy", choices=sorted(SYNC_PRESETS), help="overrides the scenario's value"
    )
    parser.add_argument("--plot", type=Path, metavar="FILE", help="write a page with plots (HTML)")
    parser.add_argument(
        "--fuzz", type=_at_least(1), metavar="N", help="try N random scenarios, starting at --seed"
    )
    parser.add_argument(
        "--releases",
        type=_at_least(1),
        metavar="N",
        help="try N random scenarios of model releases under faults, starting at --seed",
    )
    parser.add_argument(
        "--drop", default="", metavar="NAMES", help="omit these faults from a random scenario"
    )
    add_json(parser)


def run_simulate(arguments: argparse.Namespace) -> int:
    """Simulate a scenario, or random ones."""
    if arguments.releases is not None:
        return _releases(arguments)
    if arguments.fuzz is not None:
        return _fuzz(arguments)
    if arguments.scenario is None:
        raise SettingsError("name a scenario file, or try random ones with --fuzz N")
    from hetertrain._cli.progress import track
    from hetertrain_core.storage.outputs import check_file
    from hetertrain_lab.page import is_page, terminal_table
    from hetertrain_lab.reports.simulation_report import result_rows, write_simulation_page
    from hetertrain_lab.sim.scenario import load_scenario
    from hetertrain_lab.sim.simulator import simulate

    scenario = load_scenario(arguments.scenario)
    if arguments.plot is not None:
        check_file(arguments.plot, is_page)
    if arguments.policy is not None:
        scenario = scenario.model_copy(update={"policy": arguments.policy})
    with track(f"Simulating {scenario.name}", scenario.seconds) as on_progress:
        result = simulate(scenario, arguments.seed, on_progress=on_progress)
    if arguments.plot is not None:
        write_simulation_page(arguments.plot, result)
    if arguments.json:
        settings = scenario.model_dump(mode="json", exclude_defaults=True)
        print_results("simulate", settings | {"seed": arguments.seed}, asdict(result))
    else:
        stdout_console().print(terminal_table(result_rows(result)))
    return 0


def _releases(a: argparse.Namespace) -> int:
    if a.scenario or a.fuzz or a.policy or a.plot or a.drop:
        raise SettingsError("--releases goes with --seed and --json only")
    from hetertrain._cli.progress import track
    from hetertrain_lab.sim.stories.releases.story import simulate_releases

    counts, failure = Counter[str](), None
    with track("Simulating releases", a.releases) as on_progress:
        for done, seed in enumerate(range(a.seed, a.seed + a.releases), 1):
            try:
                counts += simulate_releases(seed)
            except AssertionError as error:
                replay = f"hetertrain simulate --releases 1 --seed {seed}"
                failure = {"seed": seed, "message": str(error), "replay": replay}
                sys.stderr.write(f"seed {seed} failed: {error}\nreplay: {replay}\n")
                break
            on_progress(done)
    if a.json:
        settings = {"seed": a.seed, "stories": a.releases}
        print_results("releases", settings, {"failure": failure, "counts": dict(counts)})
    elif failure is None:
        sys.stdout.write(f"{a.releases} release scenarios from seed {a.seed}: all passed\n")
        sys.stdout.writelines(f"{num:9,} {what}\n" for what, num in sorted(counts.items()))
    return VIOLATED if failure else 0


def _fuzz(arguments: argparse.Namespace) -> int:
    from hetertrain._cli.progress import track
    from hetertrain_lab.sim.stories.fuzz import fuzz_one, minimise, parse_drops

    drops = parse_drops(arguments.drop)
    with track("Simulating random scenarios", arguments.fuzz) as on_progress:
        for done in range(arguments.fuzz):
            failure = fuzz_one(arguments.seed + done, drops)
            if failure is not None:
                break
            on_progress(done + 1)
    if failure is not None:
        failure = minimise(failure)
        sys.stderr.write(f"seed {failure.seed}: {failure.message}\nreplay: {failure.replay}\n")
    if arguments.json:
        found = None if failure is None else asdict(failure)
        settings = {"seed": arguments.seed, "scenarios": arguments.fuzz}
        print_results("fuzz", settings, {"failure": found})
    elif failure is None:
        sys.stdout.write(f"{arguments.fuzz} scenarios from seed {arguments.seed}: all passed\n")
    return VIOLATED if failure is not None else 0


def add_json(parser: argparse.ArgumentParser) -> None:
    """Declare the flag ``--json``."""
    parser.add_argument(
        "--json", action="store_true", help="print one JSON object and nothing else"
    )


def print_results(name: str, settings: dict[str, Any], results: dict[str, Any]) -> None:
    """Print a run's settings and results as one JSON object, with the machine that it ran on."""
    machine = {"architecture": platform.machine(), "cores": os.cpu_count()}
    document = {"name": name, "settings": settings, "machine": machine, "results": results}
    print_json(document, is_strict=True)


def _broker_settings() -> type[Settings]:
    return EmbeddedBrokerSettings


class EmbeddedBrokerSettings(Settings):
    """Settings of the embedded broker."""

    section: ClassVar[str] = "broker"

    port: int = Field(1883, ge=0, le=65535, description="TCP port on loopback; 0: any free port")


def _at_least(least: int) -> Callable[[str], int]:
    def parse(text: str) -> int:
        value = int(text)
        if value < least:
            raise argparse.ArgumentTypeError(f"must be at least {least}")
        return value

    return parse


COMMANDS = (
    Command(
        name="try",
        help="train your own task on a small simulated fleet, and compare it with baselines",
        run=run_try,
        add_arguments=add_try_arguments,
    ),
    Command(
        name="demo",
        help="train a fleet of real processes on this machine, and write a report",
        run=run_demo,
        add_arguments=add_demo_arguments,
    ),
    Command(
        name="simulate",
        help="run a fleet in virtual time, deterministically, and check every invariant",
        run=run_simulate,
        add_arguments=add_simulate_arguments,
    ),
    Command(
        name="broker",
        help="run the embedded broker on loopback, for trying things on one machine",
        run=run_broker,
        settings=_broker_settings,
    ),
)
