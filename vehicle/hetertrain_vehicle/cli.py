"""Commands of the vehicle."""

import argparse
import importlib.util
import signal
import sys
import time
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path
from types import FrameType
from typing import TYPE_CHECKING, Any

from hetertrain._cli import Command, enrol_command
from hetertrain._cli.doctor.run import DoctorCheck, doctor_command
from hetertrain._cli.table import build_table, print_json, stdout_console
from hetertrain_core.base.config import Settings, flag_name, flags_of, forget_secrets
from hetertrain_core.base.errors import LayoutError, SettingsError, TrainError, install_advice
from hetertrain_core.base.text import epsilon_text, first_of, many
from hetertrain_core.storage.outputs import check_file
from hetertrain_vehicle.commands.predict_command import PREDICT
from hetertrain_vehicle.commands.reset_command import add_reset_arguments, run_reset

if TYPE_CHECKING:
    from hetertrain_vehicle.agent import Agent
    from hetertrain_vehicle.settings import VehicleSettings
    from hetertrain_vehicle.trainer.process.trainer_supervisor import TrainerSource

NEEDS = ()
"""A training loop of the user's own needs no torch."""

PLACE_SETTINGS = ("node", "state_directory")
"""These say where a vehicle keeps its state."""
CLASSES_SHOWN = 10
CLASSES_TITLE = "The shares of the classes among its labels, sent with a turn"
INTEGERS_SHOWN = 16
NO_PRIVATE_LOOP = "hetertrain.join cannot train in one; write a Task, and run hetertrain vehicle"


def add_vehicle_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the flag by which ``hetertrain.join`` hands over its end of the pipe."""
    parser.add_argument("--trainer-fd", type=int, help=argparse.SUPPRESS)


def run_vehicle(arguments: argparse.Namespace) -> int:
    """Be a vehicle's agent; it starts the trainer, or was started by it."""
    from hetertrain_vehicle.agent import Agent
    from hetertrain_vehicle.trainer.process.trainer_process import GivenTrainer

    settings = arguments.settings
    settings.check_system()
    forget_secrets(type(settings))
    if arguments.trainer_fd is not None:
        if settings.plain_refusal:  # The loop would wait for ever.
            text = "its owner has pinned a key holder, so it takes private jobs only"
            raise SettingsError(f"the vehicle refuses {settings.job}: {text}; {NO_PRIVATE_LOOP}")
        useless = sorted(name for name in settings.model_fields_set if name.startswith("trainer_"))
        if useless:
            raise SettingsError(
                f"{useless[0]} is for a trainer that the agent starts: a loop of your own is your "
                "process, so limit that (nice, ulimit, systemd), and leave the setting out"
            )
        if "takes_turns" not in settings.model_fields_set:  # A loop may count on its iterations.
            settings = settings.model_copy(update={"takes_turns": False})
        agent = Agent(settings, GivenTrainer.at(arguments.trainer_fd), is_private=False)
        agent.run()
        if agent.needs_driver_switch:
            raise SettingsError(f"{settings.job} is a private job: {NO_PRIVATE_LOOP}")
        return 0
    if settings.takes_assignment:
        return _work_as_assigned(settings)
    if settings.task is None:
        raise SettingsError(
            "vehicle needs task: give --task, HETERTRAIN_VEHICLE_TASK, or task in [vehicle] of "
            "hetertrain.toml; or train in a loop of your own with hetertrain.join. Only an "
            "enrolled vehicle gets the task from its job"
        )
    return _work_on_own_job(settings)


class _Stopping:
    """Stops the present agent at SIGTERM or SIGINT, and keeps the next from starting."""

    def __init__(self) -> None:
        self.is_set = False
        self.agent: Agent | None = None
        signal.signal(signal.SIGTERM, self._stop)
        signal.signal(signal.SIGINT, self._stop)

    def adopt(self, agent: Agent) -> None:
        """Make an agent the present one, before it runs."""
        from hetertrain_core.base.logging import withhold_lines

        self.agent = agent
        withhold_lines(is_private=agent.is_private)

    def _stop(self, _number: int, _frame: FrameType | None) -> None:
        self.is_set = True
        if self.agent is not None:
            self.agent.stop()


def _work_on_own_job(settings: VehicleSettings) -> int:
    """Work on the job that the settings name. Its aggregator says whether it is private."""
    from hetertrain_vehicle.agent import Agent

    stopping, is_private = _Stopping(), None
    while True:
        agent = Agent(settings, _trainers(settings), is_private=is_private, takes_signals=False)
        stopping.adopt(agent)
        if not stopping.is_set:
            agent.run()
        if not agent.needs_driver_switch:
            return 0
        is_private = not agent.is_private


def _work_as_assigned(settings: VehicleSettings) -> int:
    """Work on the jobs that the control plane names, one after the other."""
    from hetertrain_core.base.logging import get_logger
    from hetertrain_core.storage.upgrade.formats import check_folder
    from hetertrain_vehicle.agent import Agent
    from hetertrain_vehicle.releases.assignment import JobChoice

    check_folder(settings.directory)  # The choice tidies the folder before an agent looks at it.
    choice = JobChoice(settings, get_logger(node=settings.node))
    stopping = _Stopping()
    while True:
        chosen = choice.settings()
        agent = Agent(chosen, _trainers(chosen, choice.code), choice)
        stopping.adopt(agent)
        if stopping.is_set:
            return 0
        try:
            agent.run()
        except LayoutError as error:
            choice.postpone(str(error), time.monotonic())
        except TrainError as error:
            choice.give_up(str(error))


def _trainers(settings: VehicleSettings, code: Path | None = None) -> TrainerSource:
    import multiprocessing

    from hetertrain_vehicle.trainer.process.trainer_process import TrainerProcess

    if settings.task and importlib.util.find_spec("torch") is None:
        without_cuda = "without a GPU, script/install-vehicle takes a much smaller build"
        raise SettingsError(f"a task needs torch: {install_advice('vehicle')}; {without_cuda}")
    return TrainerProcess(multiprocessing.get_context("spawn"), settings, code)


def add_inspect_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the flags of ``vehicle inspect``."""
    parser.add_argument("--json", action="store_true", help="print JSON")
    parser.add_argument(
        "--values", type=int, default=0, metavar="N", help="print the first N values that are sent"
    )
    parser.add_argument(
        "--dry-run",
        action="store_true",
        help="do a dry run even if an update is waiting in the outbox",
    )
    parser.add_argument(
        "--steps", type=int, default=10, metavar="N", help="steps of a dry run (default: 10)"
    )
    parser.add_argument(
        "--statistics",
        action="store_true",
        help="show only what fleet statistics may query; this needs no task",
    )
    parser.add_argument(
        "--recordings", action="store_true", help="show only the recordings; this needs no task"
    )
    parser.add_argument(
        "--content",
        type=Path,
        metavar="FILE",
        help="write the update to this file, exactly as it is sent",
    )


def run_inspect(arguments: argparse.Namespace) -> int:
    """Show what would leave the vehicle; send nothing."""
    from hetertrain_vehicle.private.kind import works_privately
    from hetertrain_vehicle.queries import disclosure
    from hetertrain_vehicle.releases.assignment import JobChoice

    _use_running_settings(arguments)
    if arguments.recordings:
        return _inspect_recordings(arguments)
    privacy = arguments.settings.privacy_budget(is_read_only=True).describe()
    statistics = disclosure.describe(arguments.settings)
    if arguments.statistics:
        return _inspect_statistics(arguments, privacy, statistics)
    choice = JobChoice.of_agent(arguments.settings)
    settings = arguments.settings if choice is None else choice.settings()
    if not arguments.json and settings.may_have_recordings:
        _show_recordings(arguments)  # First: a task that still waits for them fails below.
    _show_skipped(arguments, settings)
    if works_privately(settings, choice):
        return _inspect_private(arguments, settings, privacy, statistics)
    from hetertrain_vehicle.commands import inspection

    if arguments.steps < 1 or arguments.values < 0:
        raise SettingsError("--steps must be 1 or more, and --values 0 or more")
    if arguments.content is not None:
        check_file(arguments.content, inspection.is_update_file)
    leaving = inspection.inspect(
        settings, steps=arguments.steps, is_dry_run=arguments.dry_run, choice=choice
    )
    if arguments.content is not None:
        arguments.content.write_bytes(leaving.content)
    report = inspection.describe(leaving, num_values=arguments.values)
    report |= {"privacy": privacy, "statistics": statistics} | _recordings(arguments)
    if arguments.json:
        print_json(report | _skipped(settings))
    else:
        _show(report)
        if privacy["plans"]:
            _show_privacy(privacy)
        _show_statistics(statistics)
    return 0


def _use_running_settings(arguments: argparse.Namespace) -> None:
    """Inspect with the settings of the agent that runs, if one does; this command's flags win."""
    from hetertrain_vehicle.running_settings import running_settings

    given = arguments.settings
    running = running_settings(given)
    arguments.is_of_agent = running is not None
    if running is None:
        return
    flags = {name: getattr(given, name) for name in flags_of(arguments, type(given))}
    if not running.job and running.accept_jobs == (flags.get("job"),):
        del flags["job"]  # An agent with this flag and no task has published it in that form.
    arguments.settings = running.model_copy(update=flags)
    shown = dict(arguments.settings) | arguments.settings.for_applications()
    differing = [flag_name(name) for name in flags if shown[name] != getattr(running, name)]
    arguments.is_of_agent = not differing
    but = f", except for {', '.join(differing)}" if differing else ""
    sys.stderr.write(f"Using the settings of the running agent{but}.\n")
    for name in ("record_signals", "predict_signals", "statistics_signals"):
        is_in_file = name in given.model_fields_set and name not in flags
        if is_in_file and getattr(given, name) != getattr(running, name):
            sys.stderr.write(f"warning: your {name} differs: restart the agent to apply it\n")


def _skipped(settings: VehicleSettings) -> dict[str, Any]:
    from hetertrain_vehicle.trainer.data.data_reading import last_skipped

    return {"skipped": [asdict(each) for each in last_skipped(settings)]}


def _show_skipped(arguments: argparse.Namespace, settings: VehicleSettings) -> None:
    from hetertrain._data.skipped import summary
    from hetertrain_vehicle.trainer.data.data_reading import last_skipped

    if not arguments.json and (lines := summary(last_skipped(settings), shown=20)):
        sys.stdout.write("\n  ".join(["Skipped by the last trainer (not sent):", *lines]) + "\n")


def _recordings(arguments: argparse.Namespace) -> dict[str, Any]:
    from hetertrain_vehicle.commands.recording_commands import describe

    return {"recordings": describe(arguments.settings) | {"is_of_agent": arguments.is_of_agent}}


def _show_recordings(arguments: argparse.Namespace) -> None:
    from hetertrain_vehicle.commands.recording_commands import rows_of

    _print("Recordings (never sent)", rows_of(_recordings(arguments)["recordings"]))


def _inspect_recordings(arguments: argparse.Namespace) -> int:
    if arguments.dry_run or arguments.values or arguments.content or arguments.statistics:
        raise SettingsError("--recordings shows nothing else: leave out all flags but --json")
    if arguments.json:
        print_json(_recordings(arguments))
    else:
        _show_recordings(arguments)
    return 0


def _run_erase(arguments: argparse.Namespace) -> int:
    from hetertrain_vehicle.commands.recording_commands import erase

    return erase(arguments)


def _add_erase_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--json", action="store_true", help="print JSON")


def _inspect_statistics(
    arguments: argparse.Namespace, privacy: dict[str, Any], statistics: dict[str, Any]
) -> int:
    if arguments.dry_run or arguments.values or arguments.content:
        raise SettingsError(
            "--statistics shows no update: leave out --dry-run, --values, --content"
        )
    if arguments.json:
        print_json({"privacy": privacy, "statistics": statistics})
    else:
        _show_privacy(privacy)
        _show_statistics(statistics)
    return 0


def _show_statistics(statistics: dict[str, Any]) -> None:
    from hetertrain_vehicle.queries.disclosure import rows_of

    _print("Fleet statistics", rows_of(statistics))


def _inspect_private(
    arguments: argparse.Namespace,
    settings: VehicleSettings,
    privacy: dict[str, Any],
    statistics: dict[str, Any],
) -> int:
    from hetertrain_vehicle.private import inspection

    why = "with key_holder_fingerprint" if settings.plain_refusal else "in a private job"
    if arguments.dry_run or arguments.values or arguments.content:
        raise SettingsError(
            f"no plain update leaves a vehicle {why}: leave out --dry-run, --values and --content"
        )
    leaving = inspection.describe(settings)
    if arguments.json:
        report = {"private": leaving, "privacy": privacy, "statistics": statistics}
        report |= _recordings(arguments)
        print_json(report | _skipped(settings))
    else:
        _print("Data sent", inspection.rows_of(leaving))
        _show_privacy(privacy)
        _show_statistics(statistics)
        sys.stdout.write(f"No plain update leaves a vehicle {why}.\n")
    return 0


def _show_privacy(privacy: dict[str, Any]) -> None:
    limit = "" if privacy["max_epsilon"] is None else f" of {privacy['max_epsilon']:g}"
    rows = {
        "key holder": privacy["key_holder_fingerprint"] or "not pinned",
        f"ε spent (δ={privacy['delta']:g})": epsilon_text(float(privacy["epsilon_spent"])) + limit,
    }
    if (yearly := privacy.get("max_epsilon_per_year")) is not None:
        rows["ε allowed in any 365 days"] = f"{yearly:g}"
    if privacy.get("epsilon_left") is not None:
        rows["ε left for another plan"] = f"{privacy['epsilon_left']:g}"
    for row in privacy["plans"]:
        spent = f"ε {epsilon_text(float(row['epsilon']))}, reports: {row['reports']}"
        name = f"{row['purpose']} {row['subject']} ({row['plan'][:8]})"
        rows[name] = spent + (", one not yet delivered" if row["is_pending"] else "")
    _print("Privacy", rows)


def _show(report: dict[str, Any]) -> None:
    """Print what ``describe`` returned, for people."""
    from hetertrain_core.link.uplink.uplink import HEARTBEAT_SECONDS
    from hetertrain_core.protocol.messages import News

    update, payload, stays = report["update"], report["payload"], report["stays"]
    integers = update["integers"]
    shown = ", ".join(map(str, integers[:INTEGERS_SHOWN]))
    more = len(integers) - INTEGERS_SHOWN
    update |= {"integers": f"{shown} and {more} more" if more > 0 else shown or "none"}
    if update["progress"] is not None:
        loss, news = update["progress"]
        update["progress"] = (
            f"loss: {loss:g} times its initial value; new data: {News(news).name.lower()}"
        )
    payload |= {"values_kept": f"{payload['values_kept']} of {payload.pop('values')}"}
    _print(f"The update, from {report['source']}", update | payload)
    _print("One batch's mean squared gradients", _moment_rows(report["moments"]))
    if report["batch_norm"] is not None:
        _print("The inputs of BatchNorm in two steps", _batch_norm_rows(report["batch_norm"]))
    _print(CLASSES_TITLE, _class_rows(report["classes"]))
    _print("The update's frame (sent in chunks)", report["content"])
    if report["values"]:
        rows = {
            f"{row['index']} {row['tensor'] or ''}": f"{row['value']:.9g}"
            for row in report["values"]
        }
        _print("The update's first values", rows)
    _print(f"The heartbeat, every {HEARTBEAT_SECONDS:g} s", report["heartbeat"])
    rows = {
        f"{row['kind']} on {row['topic']}": f"{many(row['count'], 'frame')}, {row['bytes']} bytes"
        for row in report["frames"]
    }
    _print("All messages published for the update and the heartbeat", rows)
    if report["evaluation"] is not None:
        title = "Evaluation result, if the job evaluates on nodes (here for the local model)"
        evaluation: dict[str, Any] = dict(report["evaluation"])
        for name, sent in evaluation.pop("statistics").items():
            evaluation[f"statistics of {name}"] = _statistic_text(sent)
        _print(title, evaluation)
    local = stays["local_tensors"]
    tensors = f"unknown: {stays['unknown_because']}" if local is None else ", ".join(local)
    stdout_console().print(
        f"Never sent: {stays['data_directory']}; local tensors: {tensors or 'none'}",
        markup=False,
        highlight=False,
        soft_wrap=True,
    )


def _moment_rows(moments: dict[str, Any] | None) -> dict[str, str]:
    if moments is None:
        return {"bytes": "none in this update; with Adam, some updates have them"}
    rows = {"bytes": f"{moments['bytes']:,}, with a mean for each row and column"}
    for name, sent in (moments["tensors"] or {}).items():
        means = sent["rows"] + sent["columns"]
        rows[f"of {name}"] = f"{len(means):,} means, from {min(means):.2g} to {max(means):.2g}"
    return rows


def _batch_norm_rows(report: dict[str, Any]) -> dict[str, str]:
    rows = {"bytes": f"{report['bytes']:,}"}
    for name, sent in report["layers"].items():
        means = sent["means"]
        span = f"from {min(means):.2g} to {max(means):.2g}"
        rows[f"of {name}"] = f"{len(means):,} means, {span}, and their variances"
    return rows


def _class_rows(heads: dict[str, list[float]]) -> dict[str, str]:
    if not heads:
        return {"shares": "none in this update; only a classifier has them, with share_classes on"}
    rows = {}
    for head, shares in heads.items():
        ranked = sorted(enumerate(shares), key=lambda each: -each[1])
        held = [f"class {number}: {100 * share:.3g} %" for number, share in ranked if share]
        rows[f"of {head}"] = (
            f"{len(held)} of {len(shares)} classes; {first_of(held, CLASSES_SHOWN)}"
        )
    rows["they reveal"] = "what this vehicle meets, and how often"
    rows["to refuse"] = "set share_classes = false; the vehicle still trains"
    return rows


def _statistic_text(sent: dict[str, Any]) -> str:
    if scores := sent.get("scores"):
        what = f"{len(scores)} examples' own scores, from {min(scores):.6g} to {max(scores):.6g}"
    else:
        what = f"the sums {', '.join(f'{each:.6g}' for each in sent['sums'])}"
    return f"{sent['bytes']:,} bytes about {sent['examples']:,} examples: {what}"


def _print(title: str, rows: dict[str, Any]) -> None:
    cells = ((name, str(value)) for name, value in rows.items())
    stdout_console().print(build_table(("", ""), cells, title=title, show_header=False))


def _settings() -> type[Settings]:
    from hetertrain_vehicle.settings import VehicleSettings

    return VehicleSettings


def _checks(settings: Any) -> Sequence[DoctorCheck]:
    from hetertrain_vehicle.commands.checks import vehicle_checks

    return vehicle_checks(settings)


COMMANDS = (
    enrol_command("vehicle"),
    Command(
        name="vehicle",
        help="train on this vehicle's data until stopped",
        run=run_vehicle,
        add_arguments=add_vehicle_arguments,
        settings=_settings,
    ),
    doctor_command(
        "vehicle",
        _settings,
        _checks,
        ("depot", "task", "trainer_device", "trainer_memory_mib", "trainer_threads"),
    ),
    Command(
        name="vehicle inspect",
        help="show everything that would leave this vehicle; send nothing",
        run=run_inspect,
        add_arguments=add_inspect_arguments,
        settings=_settings,
        shown_settings=(*PLACE_SETTINGS, "job", "task", "labels", "statistics_files"),
    ),
    PREDICT,
    Command(
        name="vehicle erase",
        help="delete all of this vehicle's recordings, calibrations and pending predictions",
        run=_run_erase,
        add_arguments=_add_erase_arguments,
        settings=_settings,
        shown_settings=PLACE_SETTINGS,
    ),
    Command(
        name="vehicle reset",
        help="delete this vehicle's state, data, consent and key, as before it is sold",
        run=run_reset,
        add_arguments=add_reset_arguments,
        settings=_settings,
        shown_settings=PLACE_SETTINGS,
    ),
)
