"""``hetertrain multi-machine plan``: profile a node's machines, and find the fastest layout."""

import argparse
import importlib
import os
import sys
from collections.abc import Sequence
from contextlib import nullcontext, redirect_stdout
from dataclasses import asdict
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

from hetertrain._cli.command import Command
from hetertrain._cli.table import print_json, print_table
from hetertrain_core.base.errors import SettingsError, TaskError, install_advice
from hetertrain_core.base.text import printable

if TYPE_CHECKING:
    from hetertrain.site.plan import Profile

TIMEOUT_SECONDS = 600.0
"""For the slowest device to time a layer."""


def _add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "function",
        metavar="FILE.py:FUNCTION",
        help="returns (model, layers, loss, example), the arguments of hetertrain.site.pipeline",
    )
    parser.add_argument(
        "--micro-batches", type=int, metavar="N", help="micro-batches per batch (up to 8)"
    )
    parser.add_argument(
        "--first",
        type=int,
        metavar="RANK",
        help="pin the first stage to the rank that has the data; its activations reveal the data",
    )
    parser.add_argument(
        "--memory-mib",
        type=float,
        metavar="MIB",
        help="memory that each rank of this machine may use for training (measured)",
    )
    parser.add_argument("--json", action="store_true", help="print JSON, with the whole profile")


def _run(arguments: argparse.Namespace) -> int:
    if find_spec("torch") is None:
        raise SettingsError(f"multi-machine plan needs PyTorch: {install_advice('vehicle')}")
    if "RANK" not in os.environ:
        raise SettingsError(
            "multi-machine plan measures each machine, so start it on all of them with torchrun: "
            f"torchrun OPTIONS -m hetertrain multi-machine plan {printable(arguments.function)}"
        )
    with redirect_stdout(sys.stderr):  # What the user's code prints must not spoil the JSON.
        profile, micro_batches = _profile(arguments)
    if os.environ["RANK"] == "0":
        found = report(profile, micro_batches, arguments.first)
        if arguments.json:
            print_json(found, is_strict=True)
        else:
            show(found)
    return 0


def _profile(arguments: argparse.Namespace) -> tuple[Profile, int]:
    """Return the profile, and the number of micro-batches that it is for."""
    import torch.distributed as dist

    from hetertrain import site
    from hetertrain._cli.progress import track
    from hetertrain.site.batches import count_examples
    from hetertrain.site.plan import check_request, micro_batches_for
    from hetertrain.site.profile import profile_node

    _, layers, loss, example = _call(arguments.function)
    layers, count = (
        list(layers),
        micro_batches_for(count_examples(*example), arguments.micro_batches),
    )
    device = site.init(None if dist.is_initialized() else TIMEOUT_SECONDS)
    try:
        check_request(len(layers), dist.get_world_size(), count, arguments.first)
        is_shown = dist.get_rank() == 0
        with track("profiling", 1.0) if is_shown else nullcontext(lambda _: None) as on_progress:
            profile = profile_node(
                layers,
                loss,
                example,
                device,
                micro_batches=count,
                memory_bytes=arguments.memory_mib and arguments.memory_mib * 2**20,
                times_batch=True,
                on_progress=on_progress,
            )
    finally:
        dist.destroy_process_group()
    return profile, count


def _call(reference: str) -> Sequence[Any]:
    from hetertrain._task.failures import describe
    from hetertrain._task.loading import import_file

    module, _, name = reference.rpartition(":")
    if not module or not name:
        raise SettingsError(f"{reference!r} is not of the form file.py:function or module:function")
    try:
        load = import_file if module.endswith(".py") else importlib.import_module
        parts: Sequence[Any] = getattr(load(module), name)()
    except Exception as error:  # The user's code.
        raise TaskError(f"{reference} failed: {describe(error)}") from error
    match parts:
        case (_, _, _, (_, _)):
            return parts
    raise TaskError(f"{reference} must return (model, layers, loss, (inputs, targets))")


def report(profile: Profile, micro_batches: int, first: int | None = None) -> dict[str, Any]:
    """Plan, and return what ``--json`` prints. Errors are those of ``make_plan``."""
    from hetertrain.site import plan as planner
    from hetertrain.site.alternatives import compare

    plan = planner.make_plan(profile, micro_batches, first)
    stages = []
    for stage, need in zip(plan.stages, planner.memory_bytes(profile, plan), strict=True):
        device, own = profile.devices[stage.rank], slice(stage.start, stage.stop)
        seconds = sum(device.forward_seconds[own] + device.backward_seconds[own])
        figures = {
            "compute_seconds": micro_batches * seconds,
            "memory_bytes": need,
            "output_bytes": micro_batches * profile.layers[stage.stop - 1].output_bytes,
        }
        stages.append(asdict(stage) | figures)
    ways = compare(profile, plan, first)
    return {
        "fastest": ways[0].name,
        "alternatives": [asdict(way) for way in ways],
        "stages": stages,
        "micro_batches": micro_batches,
        "first": first,
        "tied_bytes": sum(planner.tied_bytes(profile, plan).values()),
        "tied_seconds": planner.tied_seconds(profile, plan),
        "profile": asdict(profile),
    }


def show(found: dict[str, Any]) -> None:
    """Print a report as tables."""
    devices = found["profile"]["devices"]
    totals = [sum(each["forward_seconds"] + each["backward_seconds"]) for each in devices]
    print_table(
        ("rank", "device", "speed", "free MiB", "slowest link, Mbit/s"),
        [
            (
                str(rank),
                device["name"],
                f"{min(totals) / totals[rank]:.2f}",
                _mib(device["memory_bytes"]),
                f"{min(link['bits_per_second'] for link in device['links']) / 1e6:,.0f}",
            )
            for rank, device in enumerate(devices)
        ],
    )
    sys.stdout.write("\n")
    print_table(
        ("layers", "rank", "compute, s", "memory, MiB", "sent, MiB"),
        [
            (
                f"[{stage['start']}:{stage['stop']}]",
                str(stage["rank"]),
                f"{stage['compute_seconds']:.3g}",
                _mib(stage["memory_bytes"]),
                _mib(stage["output_bytes"]),
            )
            for stage in found["stages"]
        ],
    )
    sys.stdout.write("\n")
    print_table(
        ("training mode", "on", "predicted step, s"),
        [
            (way["name"], way["note"], f"{way['step_seconds']:.3g}" if way["step_seconds"] else "–")
            for way in found["alternatives"]
        ],
    )
    size = found["profile"]["micro_batch_examples"]
    lines = [
        "",
        f"A step has {found['micro_batches']} micro-batches of {size}, without the optimiser.",
    ]
    if found["tied_bytes"]:
        lines.append(
            f"The pipeline's time includes {found['tied_seconds']:.3g} s to sum "
            f"{_mib(found['tied_bytes'])} MiB of tied weights' gradients."
        )
    if found["first"] is not None and len(found["stages"]) > 1:
        lines.append(f"Activations and targets leave rank {found['first']}, and reveal its data.")
    sys.stdout.writelines(f"{line}\n" for line in (*lines, f"Fastest: {found['fastest']}."))


def _mib(size_bytes: float) -> str:
    return f"{size_bytes / 2**20:,.1f}"


SITE_PLAN = Command(
    name="multi-machine plan",
    help="under torchrun: split a model into stages, and predict step times",
    run=_run,
    add_arguments=_add_arguments,
)
