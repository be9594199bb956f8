"""The roads example, on generated files in the form of the METR-LA download."""

import pickle
import runpy

import numpy as np
import onnxruntime
import pandas as pd
import pytest
import torch
from safetensors.torch import load_file

from hetertrain import Node
from hetertrain_bench.learning import roads
from hetertrain_core.base.errors import TaskError
from tests.support.tasks.inspected import warnings_of

ROADS = runpy.run_path(str(roads.TASK))
SCRIPT = runpy.run_path(str(roads.TASK.with_name("make_folders.py")))
SENSORS = ["11", "12", "13", "21", "22"]
"""Three in the south and two in the north, on one road."""


@pytest.fixture
def download(tmp_path):
    """The three files have their sensors in different orders."""
    (folder := tmp_path / "download").mkdir()
    speeds = pd.DataFrame({name: int(name) + np.arange(140) / 10 for name in SENSORS})
    speeds.to_csv(folder / "los_speed.csv", index=False)
    graph = [SENSORS[::-1], {}, np.eye(5) + 0.5 * np.eye(5, k=-1)]
    (folder / "adj_mx.pkl").write_bytes(pickle.dumps(graph, 3))
    rows = "".join(f"0,{name},{name},-118\n" for name in SENSORS[1:] + SENSORS[:1])
    (folder / "graph_sensor_locations.csv").write_text(
        f"index,sensor_id,latitude,longitude\n{rows}"
    )
    return folder


def convert(download, gateways=2):
    SCRIPT["main"]([str(download), str(download.parent / "out"), f"--gateways={gateways}"])
    return Node(id="south", data_directory=download.parent / "out" / "gateway-0")


def test_a_gateway_gets_its_own_sensors_and_holds_out_later_readings_than_it_trains_on(download):
    task, node = ROADS["Roads"](), convert(download)
    area, model = task.area(node), task.model(node)

    past, minute, graph, future = area.batch(area.held_out[:1])

    assert model.sensors.shape == (3, 4)
    assert graph.tolist() == [[0, 0.5, 0], [0, 0, 0.5], [0, 0, 0]]
    assert area.batch(area.training)[-1][:, 0].max() == pytest.approx(11 + 9.9)
    assert torch.cat((past, future), 2)[0, 0].tolist() == pytest.approx(21 + np.arange(24) / 10)
    assert minute.tolist() == [5 * 111]
    assert task.evaluate(model, node)["last_value_mae"] == pytest.approx(0.65, rel=1e-4)


def test_the_rehearsal_finds_nothing_wrong_with_the_training(download):
    assert warnings_of(ROADS["Roads"](), convert(download)) == []


def test_missing_readings_are_no_targets_and_no_window_spans_a_gap(download):
    task, node = ROADS["Roads"](), convert(download)
    speeds = pd.read_csv(file := node.data_directory / "speeds.csv").drop(index=50)
    speeds["12"], speeds["13"] = None, 0
    speeds.to_csv(file, index=False)

    found = task.evaluate(task.model(node), node)

    assert 50 - 23 - 1 in task.area(node).training
    assert 50 - 23 not in task.area(node).training
    assert (found["last_value_mae"], found["examples"]) == (pytest.approx(0.65, rel=1e-4), 17 * 12)
    assert found["mae"].isfinite()


def test_a_gateway_with_too_few_readings_says_so(download):
    node = convert(download)
    (node.data_directory / "speeds.csv").write_text("minute,11\n0,60\n")

    with pytest.raises(TaskError, match="three hours"):
        ROADS["Roads"]().model(node)


@pytest.mark.parametrize(
    ("name", "content", "gateways", "text"),
    [
        ("adj_mx.pkl", pickle.dumps(print), 2, "builtins.print, which is not an array"),
        ("adj_mx.pkl", b"cnumpy.ma.core\nndarray\n.", 2, "numpy.ma.core.ndarray, which is no"),
        ("los_speed.csv", b"99\n60\n", 2, "disagree on a sensor.*99"),
        ("README", b"", 6, "5 sensors cannot be split among 6 gateways"),
    ],
)
def test_the_converter_names_what_is_wrong_and_writes_nothing(
    download, name, content, gateways, text
):
    (download / name).write_bytes(content)

    with pytest.raises(SystemExit, match=text):
        convert(download, gateways)
    assert not (download.parent / "out").exists()


@pytest.mark.slow
def test_a_release_runs_on_any_graph_with_the_error_that_the_job_reports_for_it(download, tmp_path):
    torch.manual_seed(0)
    task, node = ROADS["Roads"](), convert(download)
    task.export(task.model(None).eval(), tmp_path)
    model = task.model(node).eval()
    model.load_state_dict(load_file(tmp_path / "model.safetensors") | {"sensors": torch.ones(3, 4)})
    *inputs, future = task.area(node).batch(task.area(node).held_out)

    session = onnxruntime.InferenceSession(tmp_path / "model.onnx")
    named = zip(("speeds", "minute", "roads"), inputs, strict=True)
    (forecast,) = session.run(None, {name: each.numpy() for name, each in named})

    found, error = task.evaluate(model, node), abs(forecast - future.numpy()).mean()
    assert found["released_mae"] == pytest.approx(error, rel=1e-4)
    assert found["mae"] != pytest.approx(error, rel=1e-2)


def test_training_sees_sensors_with_and_without_their_embeddings(download):
    """A release has none, and would otherwise meet inputs that its network has never had."""
    torch.manual_seed(0)
    task, node = ROADS["Roads"](), convert(download)
    model, seen = task.model(node), []
    torch.nn.init.ones_(model.sensors)
    model.encode.register_forward_pre_hook(lambda _, given: seen.append(given[0][..., -1]))
    for is_training in (True, False):
        task.loss(model.train(is_training), task.area(node).batch(task.area(node).training))

    assert [each.mean().item() for each in seen] == [pytest.approx(0.75, abs=0.1), 1]


@pytest.mark.slow
def test_fleet_pooled_and_alone_all_beat_the_last_value(tmp_path):
    found = roads.measure(roads.make_data(tmp_path, (3, 5), days=3), is_quick=True)

    assert max(found["fleet"], found["pooled"], found["alone"]) < 0.9 * found["last_value"]
    assert found["over_pooled"] == pytest.approx(found["fleet"] / found["pooled"] - 1, abs=1e-3)
