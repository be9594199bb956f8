"""The memory of an aggregator, a dry run and an idle agent, and the CPU time of short commands.

Memory is a process's peak resident size. It includes the libraries, which the cases ``*-tiny``
show alone, and each page of a mapped file while it is resident. Large vectors wait in files, so
these cases refuse a folder that is itself in memory.
"""

from __future__ import annotations

import sys
import time
from functools import partial
from pathlib import Path

import numpy as np
import psutil

import hetertrain
from hetertrain_bench.harness import Bench, running
from hetertrain_bench.launcher import cloud_settings, launch, url_of
from hetertrain_bench.speed.case import Case, Cost
from hetertrain_bench.speed.meter import HETERTRAIN, cost_of_command, in_new_process, least
from hetertrain_bench.speed.perceptrons import Large, Medium, Tiny, write_initial
from hetertrain_bench.usage import memory_mib
from hetertrain_cloud.control.access.pki.authority import CERTIFICATE_FILE
from hetertrain_cloud.operator.access.login import AUTHORITY_VARIABLE, TOKEN_VARIABLE, URL_VARIABLE
from hetertrain_core.base.errors import SettingsError
from hetertrain_core.base.url_paths import url_path
from hetertrain_core.protocol import topics
from hetertrain_core.transport.brokers.broker import EmbeddedBroker
from hetertrain_lab.demo.monitor import Monitor, await_condition

JOB, NODE = "fuel", "car"
VERSIONS = 3
"""By then, a server step has had the momentum of the one before."""
WAIT_SECONDS, SETTLE_SECONDS = 900.0, 12.0
COMMAND_RUNS = 5

_DRY_RUN = """
import sys
from pathlib import Path
from hetertrain._sandbox.dry_run import DryRun, run_dry
from hetertrain._task import Node
found = run_dry(DryRun(task=sys.argv[1], code=None, scratch=Path("scratch"), node=Node(id="a")))
sys.exit(found.failure or "; ".join(each.text for each in found.findings) or None)
"""
_REQUEST = f"""
import os, ssl, sys, httpx2
tls = ssl.create_default_context(cafile=os.environ["{AUTHORITY_VARIABLE}"])
headers = {{"Authorization": "Bearer " + os.environ["{TOKEN_VARIABLE}"]}}
url = os.environ["{URL_VARIABLE}"] + "/api/v1" + sys.argv[1]
print(httpx2.get(url, headers=headers, verify=tls, trust_env=False).raise_for_status().json())
"""


def _aggregator(task: type[Tiny], bench: Bench) -> tuple[Cost, Cost]:
    """Let one real vehicle train and evaluate, as in a job that was sent as a package."""
    directory = _on_disk(bench.directory)
    in_new_process(write_initial, task, initial := directory / "initial.safetensors")
    with (
        EmbeddedBroker(directory / "broker") as broker,
        Monitor(broker.host, broker.port, JOB) as monitor,
    ):
        start = partial(running, directory, job=JOB, broker_port=broker.port)

        def has_versions() -> bool:
            status = monitor.statuses().get(topics.CLOUD_CELL)
            return status is not None and status.version >= VERSIONS

        with (
            start("aggregator", "--evaluate-on-nodes", initial_model=initial) as aggregator,
            start("vehicle", node=NODE, task=_reference(task)),
        ):
            await_condition(has_versions, WAIT_SECONDS, f"version {VERSIONS}")
            return Cost(memory_mib=memory_mib(aggregator, "VmHWM")), _size(task)


def _dry_run(task: type[Tiny], bench: Bench) -> tuple[Cost, Cost]:
    """Run all stages of the dry run, with data and with the export."""
    words = sys.executable, "-c", _DRY_RUN, _reference(task)
    cost = cost_of_command(*words, directory=_on_disk(bench.directory))
    return Cost(memory_mib=cost.memory_mib), _size(task)


def _idle_agent(bench: Bench) -> tuple[Cost, Cost]:
    """Measure an agent without TLS whose job has no aggregator. Its trainer is another process."""
    with (
        EmbeddedBroker(bench.directory / "broker") as broker,
        Monitor(broker.host, broker.port, JOB) as monitor,
    ):
        settings = {"job": JOB, "node": NODE, "task": _reference(Tiny), "broker_port": broker.port}
        with running(bench.directory, "vehicle", **settings) as agent:
            await_condition(lambda: NODE in monitor.nodes(), WAIT_SECONDS, "a heartbeat")
            time.sleep(SETTLE_SECONDS)
            return Cost(memory_mib=memory_mib(agent, "VmHWM")), Cost()


def _command(words: tuple[str, ...], path: str, bench: Bench) -> tuple[Cost, Cost]:
    """Compare a command with a script that requests the same ``path`` of a real cloud."""
    directory, settings = bench.directory, cloud_settings(bench.directory, "embedded")
    hetertrain.save_initial({"x": np.zeros(8, np.float32)}, file := directory / "model.safetensors")
    with launch(directory, settings) as cloud:
        specification = {"initial_model": cloud.client.upload(file.read_bytes())}
        cloud.client.post("/jobs", {"name": JOB, "specification": specification})
        token = {"label": "bench", "scopes": ["jobs:read", "nodes:read"], "days": 1}
        environment = {
            URL_VARIABLE: url_of(settings),
            TOKEN_VARIABLE: cloud.client.post("/tokens", token)["secret"],
            AUTHORITY_VARIABLE: str(settings.authority / CERTIFICATE_FILE),
            "XDG_CONFIG_HOME": str(directory),
        }
        run = partial(cost_of_command, directory=directory, environment=environment)
        pairs = [
            (run(HETERTRAIN, *words), run(sys.executable, "-c", _REQUEST, path))
            for _ in range(COMMAND_RUNS)
        ]
    ours, plain = map(least, zip(*pairs, strict=True))
    return ours, plain


def _help(bench: Bench) -> tuple[Cost, Cost]:
    """Compare ``--help`` with a script that only imports argparse and rich."""
    run = partial(cost_of_command, directory=bench.directory)
    plain = sys.executable, "-c", "import argparse, rich.console"
    pairs = [(run(HETERTRAIN, "--help"), run(*plain)) for _ in range(COMMAND_RUNS)]
    ours, theirs = map(least, zip(*pairs, strict=True))
    return ours, theirs


def _reference(task: type[Tiny]) -> str:
    return f"{task.__module__}:{task.__name__}"


def _size(task: type[Tiny]) -> Cost:
    return Cost() if task is Tiny else Cost(memory_mib=task.model_mib())


def _on_disk(directory: Path) -> Path:
    """Return a folder, or raise a ``SettingsError`` if its files would be uncounted memory."""
    mounts = psutil.disk_partitions(all=True)
    above = (each for each in mounts if directory.resolve().is_relative_to(each.mountpoint))
    if max(above, key=lambda each: len(each.mountpoint)).fstype in ("tmpfs", "ramfs"):
        raise SettingsError(f"{directory} is in memory: set TMPDIR to a folder on a disk")
    return directory


CASES = (
    Case(name="aggregator-tiny", measure=partial(_aggregator, Tiny)),
    Case(name="aggregator-20m", measure=partial(_aggregator, Medium)),
    Case(name="aggregator-100m", measure=partial(_aggregator, Large), memory_ratio_max=6),
    Case(name="dry-run-tiny", measure=partial(_dry_run, Tiny)),
    Case(name="dry-run-20m", measure=partial(_dry_run, Medium)),
    Case(name="dry-run-100m", measure=partial(_dry_run, Large), memory_ratio_max=5.5),
    Case(name="idle-agent", measure=_idle_agent, memory_mib_max=80),
    Case(
        name="job-status", measure=partial(_command, ("job", "status", JOB), url_path("jobs", JOB))
    ),
    Case(name="node-list", measure=partial(_command, ("node", "list"), "/nodes")),
    Case(name="help", measure=_help),
)
