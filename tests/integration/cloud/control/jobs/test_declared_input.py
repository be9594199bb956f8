"""A task's declared input in the cloud: what vehicles record, and what a release says."""

import json
import zipfile
from argparse import Namespace
from hashlib import sha256
from itertools import product

import pytest
from onnx import TensorProto, helper, save

from hetertrain import SignalTask
from hetertrain._export.windows import check_windows
from hetertrain._sandbox.built_model import Built
from hetertrain._sandbox.task_bases import is_signal_task
from hetertrain_cloud.client.parsing import parse
from hetertrain_cloud.control.db.tables import Job
from hetertrain_cloud.control.jobs.jobs import record_frames, wanted_jobs
from hetertrain_cloud.control.releases import verdicts
from hetertrain_cloud.control.upkeep import release_files
from hetertrain_cloud.operator.summaries import show_release
from hetertrain_cloud.schemas.options.record_options import RecordOptions
from hetertrain_cloud.schemas.releases import ReleaseStory
from hetertrain_core.base.errors import TaskError
from hetertrain_core.protocol.frames import unpack
from hetertrain_core.protocol.signals.declaration import SignalInput
from hetertrain_core.releases.phrases import codes_of
from hetertrain_core.releases.record import ReleaseRecord
from hetertrain_core.releases.release import DECLINED, INPUT_BYTES_MAX, Manifest, pack_input
from tests.support.cloud import releases
from tests.support.cloud.control import TASK, enrol

pytestmark = pytest.mark.forks_tasks

SOURCE = """
from pydantic import BaseModel
from hetertrain import SignalTask

class Forecast(SignalTask):
    class Parameters(BaseModel):
        target: str = "Heat"

    signals, rate, window, horizon_seconds = {"Speed": "km/h"}, 5, 1, 2
    target = property(lambda self: self.parameters.target)
    optimizer = None

    def model(self):
        import torch
        return torch.nn.Linear(1, 1)

    def export(self, model, directory):
        (directory / "model.onnx").write_bytes(open(__file__ + ".onnx", "rb").read())

class OfLogs(Forecast):
    signals = ["Engine speed"]

class Faulty(Forecast):
    window = 0
"""
JOB = "/api/v1/jobs/fleet"


def declare(signals=("Speed",), **fields):
    usual = {"units": ["km/h"] * len(signals), "rate": 5, "window": 4}
    return SignalInput(signals=signals, **usual | fields)


def write_identity(path, shape, kind=TensorProto.FLOAT):
    x, y = (helper.make_tensor_value_info(name, kind, shape) for name in "xy")
    graph = helper.make_graph([helper.make_node("Identity", ["x"], ["y"])], "same", [x], [y])
    save(helper.make_model(graph, ir_version=10, opset_imports=[helper.make_opsetid("", 20)]), path)


@pytest.fixture
def create(bench, tmp_path, monkeypatch):
    (tmp_path / "declaring.py").write_text(SOURCE)
    write_identity(tmp_path / "declaring.py.onnx", ["batch", 1, 1])
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=":")
    client = bench.client()

    def post(name):
        body = {"name": "fleet", "specification": {"task": f"declaring:{name}"}}
        return client, client.post("/api/v1/jobs", json=body)

    return post


def change(client, **options):
    job = client.get(JOB)
    body = job.json()["specification"] | options
    return client.put(JOB, json=body, headers={"If-Match": job.headers["ETag"]})


def plan(bench):
    with bench.plane.database.read() as transaction:
        jobs = [transaction.get(Job, "fleet")]
    frames = record_frames(wanted_jobs({}, jobs), jobs)
    return unpack(frames[0]).plans["fleet"] if frames else None


@pytest.mark.slow
def test_recording_follows_the_job_and_a_manifest_its_version(bench, create, monkeypatch, capsys):
    client, _ = create("Forecast")
    first = plan(bench)
    assert (first.signals, first.rate, first.hold_seconds) == (("Speed", "Heat"), 5, {})
    assert "not a multiple of the task's 5 Hz" in change(client, record={"rate": 7}).text
    assert change(client, record={"min_trips": 9}).is_success
    monkeypatch.setattr(releases, "TASK", "declaring:Forecast")
    releases.keep_versions(bench, 3)
    assert change(client, parameters={"target": "Oil"}).json()["code"] == "model_unfit"
    changed = change(client, parameters={"target": "Oil"}, generation=1)
    (warning,) = changed.json()["model_warnings"]
    assert "also need Heat" in warning
    assert (plan(bench).signals, plan(bench).min_trips) == (("Speed", "Oil", "Heat"), 9)

    enrol(bench, client, ["van", "bus", "cab", "car", "taxi"])
    releases.create(client, version=3, watch="error <= 1 for 1h")
    release_files.export_next(bench.plane)
    said = {"van": ("waiting", "it lacks Speed"), "bus": ("refused", f"{DECLINED}no use of Speed")}
    said["cab"] = "in_use", "it lacks a signal: Speed has no valid value"
    others = {"car": ("waiting", "the fourth reason"), "taxi": ("waiting", "the fifth reason")}
    usual = {"is_good": None, "reports": 0, "metrics": {}, "heard_at": 0, "progress_at": 0}
    heard = (said | others).items()
    records = {
        ("fleet-1", n): ReleaseRecord(state=s, why=why, codes=codes_of(why), **usual)
        for n, (s, why) in heard
    }
    with bench.plane.database.begin() as transaction:
        verdicts.write(transaction, records)
    release = client.get("/api/v1/releases/fleet-1").json()
    assert json.loads(release["manifest"])["input"] == release["input"]
    show_release(Namespace(json=False, url=""), parse(ReleaseStory, release))
    shown = capsys.readouterr().out
    assert f"it does not run on cab: {said['cab'][1]}" in release["warnings"]
    texts = ["Speed (km/h)", "Heat, 2 s after", "reports only mae and mse", "on 2 more vehicles"]
    assert [t for t in texts + [f"{n}: {s[1]}" for n, s in said.items()] if t not in shown] == []


@pytest.mark.slow
def test_a_faulty_declaration_is_refused_and_one_for_logs_records_nothing(bench, create):
    client, refused = create("Faulty")
    assert "window has 0" in refused.json()["detail"]
    client, made = create("OfLogs")
    assert "'Engine speed' cannot be recorded" in made.json()["model_warnings"][0]
    assert plan(bench) is None
    assert change(client, record={"min_trips": 3}).status_code == 422


@pytest.mark.parametrize(
    ("declared", "record", "expected"),
    [
        (None, {"signals": ["a"]}, {"rate": 10, "gap_seconds": 30, "hold_seconds": None}),
        (None, {"signals": ["a"], "hold_seconds": {"a": 4}}, {"hold_seconds": {"a": 4}}),
        (declare(rate=0.3), {}, {"rate": 1.2}),
        (declare(rate=1 / 49), {}, {"rate": 1}),
        (declare(hold_seconds={"Speed": 900}), {}, {"gap_seconds": 600}),
        (declare(), {"signals": ["Gear", "Speed"]}, {"rate": 5}),
        (declare(), {"when": ["Gear > 0"], "rate": 10}, {"signals": ("Speed", "Gear"), "rate": 10}),
    ],
)
def test_a_record_table_is_completed(declared, record, expected):
    made = RecordOptions(**record).completed(declared).plan()
    assert {key: getattr(made, key) for key in expected} == expected


@pytest.mark.parametrize(
    ("declared", "record", "text"),
    [
        (None, {"signals": ["a"], "hold_seconds": {"b": 4}}, "names b, which is not recorded"),
        (None, {"signals": ["a"], "hold_seconds": {"a": 0}}, "greater than 0"),
        (declare(target={"signal": "Heat"}), {"signals": ["Speed"]}, "lacks Heat"),
        (declare(), {"rate": 1}, "not a multiple"),
        (declare(), {"hold_seconds": {"Speed": 4}}, "differs from the task's"),
        (declare(rate=200), {}, "up to 100 Hz"),
        (declare([f"s{n}" for n in range(129)]), {}, "not 129"),
    ],
)
def test_a_record_table_that_contradicts_is_refused(declared, record, text):
    with pytest.raises(ValueError, match=text):
        RecordOptions(**record).completed(declared)


@pytest.mark.parametrize(("num", "form"), [(0, type(None)), (30, dict), (128, str)])
def test_a_manifest_has_room_for_long_names(num, form):
    parts = product(range(32), ("Temperature", "Voltage"), ("Minimum", "Maximum"))
    names = [f"Vehicle.Powertrain.TractionBattery.Module{n}.Cell{a}.{b}" for n, a, b in parts][:num]
    declared = declare(names, hold_seconds=dict.fromkeys(names, 5)) if num else None
    files = {"model.onnx": {"sha256": "0" * 64, "bytes": 1}}
    manifest = Manifest(job="a", number=1, version=1, files=files, input=declared)
    assert Manifest.model_validate_json(text := manifest.text()) == manifest
    assert (type(json.loads(text).get("input")), '"input"' in text) == (form, bool(num))
    assert not num or len(pack_input(declared)) <= INPUT_BYTES_MAX


def test_an_input_that_no_manifest_can_hold_is_refused_before_training():
    import torch

    class Wide(SignalTask):
        signals = tuple(sha256(bytes([n])).hexdigest() for n in range(128))
        rate, window, target, optimizer = 1, 1, "Heat", None

        def model(self):
            return torch.nn.Linear(1, 1)

    with pytest.raises(TaskError, match="4,096"):
        Built.of(Wide, {})


@pytest.mark.parametrize(
    ("shape", "kind", "text"),
    [
        (["batch", 2, 4], TensorProto.FLOAT, r"declared shape \(batch, 4, 2\)"),
        (["batch", 4, 2], TensorProto.DOUBLE, "one float32 input"),
        ([1, 4, 2], TensorProto.FLOAT, "fails on a batch of 3"),
        (["batch", 4, 2], TensorProto.FLOAT, "one value for each window"),
    ],
)
def test_an_onnx_file_that_differs_from_the_declaration_is_refused(tmp_path, shape, kind, text):
    write_identity(tmp_path / "model.onnx", shape, kind)
    with pytest.raises(TaskError, match=text):
        check_windows(tmp_path / "model.onnx", (4, 2), has_target="window" in text)


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("import hetertrain\nclass A(hetertrain.SignalTask): ...", True),
        ("from .other import Forecast as B\nclass A(B): ...", True),
        (
            "from hetertrain import Task\nclass SignalTask(Task): ...\nclass A(SignalTask): ...",
            False,
        ),
        ("from {} import {} as A".format(*TASK.split(":")), False),
        ("from . import A", None),
        ("class A(make()): ...", None),
    ],
)
def test_the_source_tells_which_tasks_need_not_be_loaded(tmp_path, source, expected):
    with zipfile.ZipFile(tmp_path / "package", "w") as package:
        package.writestr("own/__init__.py", source)
        package.writestr("own/other.py", SOURCE)
    assert is_signal_task("own:A", tmp_path / "package") is expected
