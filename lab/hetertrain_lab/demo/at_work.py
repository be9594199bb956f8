"""The end of the demo: the trained model at work in one of its vehicles.

It is exported, signed and installed by the code that does so in production; only the way from the
cloud to the vehicle is one folder here.
"""

import os
import tempfile
from collections.abc import Callable
from importlib import import_module
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric import ec

from hetertrain._export import GRAPH
from hetertrain._inference.released import FOLDER, Released, find_release
from hetertrain._sandbox.task_process import export_task
from hetertrain_cloud.control.upkeep.release_files import keep_files
from hetertrain_core.base.errors import HetertrainError
from hetertrain_core.base.logging import silent_logger
from hetertrain_core.protocol.frames import pack
from hetertrain_core.protocol.messages import Assignment
from hetertrain_core.releases.files.downloads import Downloads
from hetertrain_core.releases.messages import Release
from hetertrain_core.releases.packages.packages import (
    digest_of,
    name_publishers,
    public_bytes,
    sign_release,
)
from hetertrain_core.releases.release import Manifest
from hetertrain_lab.case import Case
from hetertrain_lab.page import Rows
from hetertrain_vehicle.releases.releases import Releases
from hetertrain_vehicle.settings import VehicleSettings
from hetertrain_vehicle.trainer.process.trainer_process import node_of

PUBLISHER = "demo"
LOOKS = 3
"""To install a release, to choose it, and to see it at work."""


def put_to_work(vehicle: VehicleSettings, weights: Path, version: int) -> Released:
    """Release a model to a vehicle; return it as the vehicle's own program finds it.

    Raises:
        HetertrainError: it cannot be exported or installed.
    """
    assert vehicle.task is not None, "it trains here"
    fleet_key, own_key = (ec.generate_private_key(ec.SECP256R1()) for _ in range(2))
    settings = vehicle.model_copy(update={"fleet_key": digest_of(public_bytes(fleet_key))})
    store = vehicle.directory / "files"
    with tempfile.TemporaryDirectory(prefix="hetertrain-demo-") as folder:
        scratch = Path(folder) / "scratch"
        exported = export_task(None, scratch, vehicle.task, {}, weights)
        files, packed = keep_files(exported, store, {})
    manifest = Manifest(job=vehicle.job, number=1, version=version, files=files)
    publishers = name_publishers(1, {PUBLISHER: public_bytes(own_key)}, fleet_key)
    text = manifest.model_dump_json().encode()
    signature = sign_release(text, PUBLISHER, own_key, publishers).signature
    release = Release(
        manifest=text,
        publisher=PUBLISHER,
        publishers=publishers,
        signature=signature,
        packed=tuple(packed),
    )

    def at_once(do: Callable[[], None], then: Callable[[float], None]) -> None:
        do()
        then(0.0)

    log = silent_logger()
    releases = Releases(settings, Downloads(store, log), at_once, log)
    releases.take(Assignment(node=vehicle.node, number=1, releases=(pack(release),)))
    for now in range(LOOKS):
        (state,) = releases.look("", float(now))
    found = find_release(vehicle.directory / FOLDER / vehicle.job)
    if found is None:
        raise HetertrainError(f"the model is not active in {vehicle.node}: {state.why}")
    return found


def ask(model: Released, vehicle: VehicleSettings) -> Rows:
    """Ask a model at work what the vehicle knows better; return its answers beside the truth."""
    os.environ.setdefault("ORT_DISABLE_TELEMETRY", "1")
    import onnxruntime

    assert vehicle.task is not None, "it trains here"
    node = node_of(vehicle)
    case: Case = import_module(vehicle.task.partition(":")[0]).case(node)
    session = onnxruntime.InferenceSession(model.path / GRAPH)
    (outputs,) = session.run(None, {session.get_inputs()[0].name: case.inputs.numpy()})
    title = f"Version {model.version} is released to {vehicle.node}, and runs there on unseen data"
    rows = [("predicted", *case.read(outputs)), ("actual", *case.truths)]
    return title, (case.question, *(str(i + 1) for i in range(len(case.truths)))), rows
