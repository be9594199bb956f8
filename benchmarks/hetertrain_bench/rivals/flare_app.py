"""FLARE's side: its FedOpt recipe, on a provisioned server and clients. It runs in FLARE's own
environment. Each process here starts one of FLARE's, which starts another for the job.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import traceback
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict
from pathlib import Path
from typing import Any

from hetertrain_bench.rivals.runner import (
    FLARE_FILTERS,
    JOB,
    START_SECONDS_MAX,
    NodeArguments,
    ServerArguments,
    await_start,
    main,
)

ROUNDS_MAX = 1_000_000
POLL_SECONDS, CHECK_SECONDS = 0.05, 0.01
"""How often an idle client asks for a task, and how often the server looks whether a round is
complete. FLARE's defaults are 2 s and 0.5 s."""
INLINE_ARRAYS = {"np_download_chunk_size": 0}
"""By default, the receiver of a message fetches its arrays with further requests."""
RUN_SECONDS_MAX, STOP_SECONDS = 3600, 10.0
SERVER, ADMIN = "localhost", "admin@example.com"
"""A server of this name listens only on loopback."""
KITS = Path("kits", JOB, "prod_00")
PARTS = "hetertrain_bench.rivals.flare_parts"


def make_recipe(order: ServerArguments, folder: str) -> Any:
    """Return FLARE's recipe for rounds of all nodes, with the filters that the order asks for."""
    from nvflare.app_opt.pt.quantization.dequantizer import ModelDequantizer
    from nvflare.app_opt.pt.quantization.quantizer import ModelQuantizer
    from nvflare.app_opt.pt.recipes.fedopt import FedOptRecipe

    options = order.options
    if order.scheme == "FedOptAdam":
        betas = [options["beta_1"], options["beta_2"]]
        optimizer, arguments = "Adam", {"lr": options["eta"], "betas": betas, "eps": options["tau"]}
    else:
        rate, momentum = options["server_learning_rate"], options["server_momentum"]
        optimizer, arguments = "SGD", {"lr": rate, "momentum": momentum}
    recipe = FedOptRecipe(
        name=JOB,
        model={"class_path": f"{PARTS}.Model", "args": {"folder": folder}},
        min_clients=order.num_nodes,
        num_rounds=ROUNDS_MAX,
        train_script=__file__,  # The recipe needs a script, but ``Trainer`` replaces it.
        device="cpu",
        optimizer_args={"path": f"torch.optim.{optimizer}", "args": arguments},
        lr_scheduler_args={
            "path": "torch.optim.lr_scheduler.ExponentialLR",
            "args": {"gamma": options["server_decay"]},
        },
        server_memory_gc_rounds=0,
    )
    if kind := FLARE_FILTERS[options["bits_down"]]:
        recipe.add_server_output_filter(ModelQuantizer(kind), ["train"])
        recipe.add_client_input_filter(ModelDequantizer(), ["train"])
    if kind := FLARE_FILTERS[options["bits_up"]]:
        recipe.add_client_output_filter(ModelQuantizer(kind), ["train"])
        recipe.add_server_input_filter(ModelDequantizer(), ["train"])
    return recipe


def serve(order: ServerArguments) -> None:
    """Provision all sites, start the server, and submit the job when all clients are there."""
    from nvflare.fuel.flare_api.flare_api import new_secure_session

    _provision(order)
    with _site("server", SERVER) as server:
        job = _export_job(order)
        admin = new_secure_session(ADMIN, str((KITS / ADMIN).absolute()), timeout=START_SECONDS_MAX)
        await_start(
            lambda: (
                server.poll() is not None
                or len(admin.get_system_info().client_info) == order.num_nodes
            ),
            0.5,
        )
        admin.monitor_job(admin.submit_job(str(job)), timeout=RUN_SECONDS_MAX, poll_interval=5.0)


def train(order: NodeArguments) -> None:
    """Be one client, which knows the server only by its proxy's port."""
    name = f"site-{order.index}"
    Path(f"{name}.json").write_text(json.dumps(asdict(order)), encoding="utf-8")
    with _edited(KITS / name / "startup" / "fed_client.json") as config:
        config["servers"][0]["service"]["target"] = f"127.0.0.1:{order.port}"
    with _site("client", name) as client:
        client.wait(RUN_SECONDS_MAX)


def _provision(order: ServerArguments) -> None:
    """Write the kits of all sites. They use plain TCP, since no other side pays for TLS."""
    from nvflare.lighter.impl.cert import CertBuilder
    from nvflare.lighter.impl.static_file import StaticFileBuilder
    from nvflare.lighter.impl.workspace import WorkspaceBuilder
    from nvflare.lighter.provision import prepare_project
    from nvflare.lighter.provisioner import Provisioner

    participants: list[dict[str, Any]] = [
        {"name": SERVER, "type": "server", "fed_learn_port": order.port},
        {"name": ADMIN, "type": "admin", "role": "project_admin"},
        *({"name": f"site-{index}", "type": "client"} for index in range(order.num_nodes)),
    ]
    project = {
        "api_version": 3,
        "name": JOB,
        "connection_security": "clear",
        "participants": [each | {"org": JOB} for each in participants],
    }
    files = StaticFileBuilder(config_folder="config", scheme="tcp")
    builders = [WorkspaceBuilder(), files, CertBuilder()]
    Provisioner(str(Path("kits").absolute()), builders).provision(prepare_project(project))
    # By default, all servers of a machine would keep their jobs in one temporary folder.
    with _edited(KITS / SERVER / "local" / "resources.json.default") as config:
        storage = config["snapshot_persistor"]["args"]["storage"]
        storage["args"]["root_dir"] = str(Path("snapshots").absolute())
        manager = next(each for each in config["components"] if each["id"] == "job_manager")
        manager["args"]["uri_root"] = str(Path("jobs").absolute())


def _export_job(order: ServerArguments) -> Path:
    """Export the recipe's job, and set what only the job's own files can set."""
    folder = str(Path.cwd())
    make_recipe(order, folder).export(folder)
    job = Path(folder, JOB)
    with _edited(job / "app" / "config" / "config_fed_server.json") as config:
        config.update(INLINE_ARRAYS, server={"task_request_interval": POLL_SECONDS})
        config["workflows"][0]["args"].update(
            task_check_period=CHECK_SECONDS, persist_every_n_rounds=0, snapshot_every_n_rounds=0
        )
        watcher = {"id": "watcher", "path": f"{PARTS}.Watcher", "args": {"folder": folder}}
        config["components"].append(watcher)
    with _edited(job / "app" / "config" / "config_fed_client.json") as config:
        arguments = {"folder": folder, "by_steps": bool(order.options["by_steps"])}
        config["executors"][0]["executor"] = {"path": f"{PARTS}.Trainer", "args": arguments}
        config.update(INLINE_ARRAYS, default_task_fetch_interval=POLL_SECONDS)
    return job


@contextmanager
def _edited(path: Path) -> Iterator[Any]:
    config = json.loads(path.read_bytes())
    yield config
    path.write_text(json.dumps(config), encoding="utf-8")


@contextmanager
def _site(kind: str, name: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run FLARE's ``server`` or ``client`` for the time of a ``with`` block; then end its
    processes and this one, which the threads of an admin's session would keep alive.
    """
    import psutil

    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    program = (sys.executable, "-u", "-m", f"nvflare.private.fed.app.{kind}.{kind}_train")
    kit = ("-m", str((KITS / name).absolute()), "-s", f"fed_{kind}.json")
    values = ("secure_train=true", f"uid={name}", f"org={JOB}", "config_folder=config")
    try:
        yield subprocess.Popen((*program, *kit, "--set", *values), stdin=subprocess.DEVNULL)  # noqa: S603  # fixed arguments
    except Exception:
        traceback.print_exc()
    finally:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        # The job's process has a session of its own, so it would outlive its parent.
        family = psutil.Process().children(recursive=True)
        for process in family:
            with suppress(psutil.NoSuchProcess):
                process.kill()
        psutil.wait_procs(family, STOP_SECONDS)
        os._exit(1)


if __name__ == "__main__":
    main(serve, train)
