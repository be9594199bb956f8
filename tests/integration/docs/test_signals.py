"""docs/tutorials/signals.md as it stands, and examples/anomaly."""

import json
import re
import runpy
from contextlib import ExitStack

import can
import numpy as np
import pytest
import torch

import hetertrain
from hetertrain._data.logs import cache_files
from hetertrain._task import Node
from hetertrain_bench.cost.log_files import START, write_frames
from hetertrain_cloud.operator.new import sample_logs
from hetertrain_cloud.operator.new.new_task import TEMPLATE
from tests.support.paths import ROOT
from tests.support.processes.page import Page
from tests.support.processes.terminal import Terminal, ask_until
from tests.support.waiting import WAIT_SECONDS, wait_until

EXAMPLE = ROOT / "examples" / "anomaly"
COMMANDS = Page("tutorials/signals.md").commands
CARS = list(sample_logs.USUAL_SPEEDS)


def task_in(folder):
    return runpy.run_path(str(folder / "task.py"))["Anomaly"]()


def test_the_example_is_the_template_with_other_signals_in_50_lines():
    template, example = (
        (f / "task.py").read_text().splitlines() for f in (TEMPLATE / "signals", EXAMPLE)
    )
    differing = [line for line, other in zip(template, example, strict=True) if line != other]
    assert [line.partition(" ")[0] for line in differing] == ["SIGNALS", "MEANS,"]
    assert len(template) <= 50
    detect = (TEMPLATE / "signals" / "detect.py").read_text().replace("{name}", "anomaly")
    assert (EXAMPLE / "detect.py").read_text() == detect
    assert len(detect.splitlines()) <= 10


@pytest.mark.slow
def test_the_example_learns_from_mdf_frames_to_tell_a_vibration(tmp_path):
    dbc = sample_logs.DBC.replace("Speed", "AccelerationZ").replace("RateZ", "RateX")
    (tmp_path / "car.dbc").write_text(dbc.replace('"m/s"', '"m/s^2"'))
    seconds = np.arange(300) / 10
    for trip in range(12):
        wave = np.sin(seconds * (0.5 + trip / 20) + trip)
        raw = np.round(100 * np.stack([0.8 + 0.4 * wave, 0.5 * wave, 3 * wave], 1)).astype("<i2")
        frames = [
            can.Message(START + 3600 * trip + at, 256, False, channel=0, data=row.tobytes())
            for at, row in zip(seconds.tolist(), raw, strict=True)
        ]
        write_frames(tmp_path / f"{trip}.mf4", frames)
    task, node = task_in(EXAMPLE), Node(id="car", data_directory=tmp_path)
    torch.manual_seed(1)
    model = task.model()
    optimizer = task.optimizer(model)
    with cache_files.using(tmp_path / ".cache"):
        batches, held_out = task.train_batches(node), task.windows(node, held_out=True)[:]
        for batch in (each for _ in range(10) for each in batches):
            optimizer.zero_grad()
            task.loss(model, batch).backward()
            optimizer.step()
        threshold = float(task.evaluate(model, node)["threshold"])
    sound = torch.from_numpy(held_out)
    shaking = sound + torch.randn_like(sound) * torch.tensor([0.5, 0, 0])
    assert (model(sound) > threshold).float().mean() <= 0.02
    assert (model(shaking) > threshold).float().mean() >= 0.98


@pytest.mark.slow
@pytest.mark.broker
def test_three_empty_vehicles_record_survive_a_kill_train_and_detect_a_fault(tmp_path):
    new, show, cloud, login, create, claim, enrol, drive, status, inspect, *finish = COMMANDS
    with ExitStack() as ends:
        terminal = Terminal(tmp_path, ends)
        terminal.check(new)
        terminal.check(show)
        terminal.start(cloud, "cloud", "console_ready")
        terminal.check(login)
        terminal.check(create, "--skip-export")  # The release checks the export.
        terminal.check(claim)
        for car in CARS:
            assert not enrol.missing(terminal.run(enrol.replace("car-1", car)))
        folders = {car: tmp_path / car / "state" / car for car in CARS}
        agents = {car: terminal.start(drive.replace("car-1", car), car, "") for car in CARS}

        wait_until(lambda: any(folders["car-1"].glob("recordings/wheels/*")), "the first trip")
        agents["car-1"].kill()
        agents["car-1"].wait(WAIT_SECONDS)
        before = {
            "car-1": {p: p.read_bytes() for p in folders["car-1"].glob("recordings/wheels/*")}
        }
        agents["car-1"] = terminal.start(drive, "car-1", "")

        def has_enough(folder):
            return len([*folder.glob("recordings/wheels/*")]) >= 10

        wait_until(lambda: all(map(has_enough, folders.values())), "ten trips in each car")
        # The cars park, so that the threshold is of the trips that are scored below.
        (tmp_path / "parked.log").touch()
        for car, agent in agents.items():
            agent.terminate()
            agent.wait(WAIT_SECONDS)
            assert all(path.read_bytes() == kept for path, kept in before.pop(car, {}).items())
            parked = drive.replace("wheels/replay/car-1", "parked").replace("car-1", car)
            terminal.start(parked, car, "")

        def recording():
            return json.loads(terminal.run(f"{status} --json"))["recording"]

        ask_until(lambda: recording() == {"enough": 3}, "the cars' reports")
        terminal.repeat(status)
        shown = terminal.check(inspect)
        assert ("finished" in shown, "nothing" in shown, "lacks" in shown) == (True, False, False)
        *_, detected, replayed = map(terminal.check, finish)
        model = hetertrain.release("wheels", config=tmp_path / "car-1" / "hetertrain.toml")

    assert not [path for folder in folders.values() for path in folder.glob("data/*")]
    fault_at = sample_logs.START + sample_logs.FAULT_SECONDS
    flagged = [float(each) for each in re.findall(r"fault at ([\d.]+)", detected)]
    scores = {e["time"]: e["outputs"]["score"] for e in map(json.loads, replayed.splitlines())}
    faulty = [time for time, score in scores.items() if score > 2 * model.figure("threshold")]
    assert fault_at <= faulty[0] <= fault_at + 1
    assert all(time in faulty for time in scores if time > fault_at + 1)
    assert (set(flagged) <= set(faulty), flagged[-1]) == (True, faulty[-1])

    import onnxruntime

    task = task_in(tmp_path / "wheels")
    nodes = (
        Node(id=car, data_directory=at / "data", recordings=at / "recordings" / "wheels")
        for car, at in folders.items()
    )
    held_out = np.concatenate([task.windows(node, held_out=True)[:] for node in nodes])
    session = onnxruntime.InferenceSession(model.path / "model.onnx")
    (scores,) = session.run(None, {session.get_inputs()[0].name: held_out})
    assert model.version > 0
    assert (scores <= model.figure("threshold") * 1.001).mean() >= 0.98
