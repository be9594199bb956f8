"""``hetertrain.predictions`` with real releases and onnxruntime, mostly in virtual time."""

import fcntl
import json
import math
import signal
import subprocess
import sys
import termios
import threading
import time
from importlib.metadata import version
from types import SimpleNamespace

import can
import numpy as np
import pytest
from onnx import parser

import hetertrain
from hetertrain._cli import main
from hetertrain._data.live.table import SignalsHeard
from hetertrain._inference import calibrating
from hetertrain._inference import stream as stream_module
from hetertrain._inference.shadow import shadow_run
from hetertrain_bench.cost.inference import linear_graph
from hetertrain_core.base.errors import LogError, SettingsError
from hetertrain_core.base.logging import silent_logger
from hetertrain_core.protocol.signals.declaration import SignalInput, Target
from hetertrain_core.releases.canary.shadow import Paired
from hetertrain_vehicle.running_settings import publish_settings
from tests.support.logs.can_bus import DBC, frame
from tests.support.nodes.car import Car
from tests.support.nodes.releases import as_shadow, make_release
from tests.support.waiting import WAIT_SECONDS, has_ended, wait_until

SPEED = SignalInput(signals=["Speed"], units=["m/s"], rate=10, window=3)
FORECAST = SPEED.model_copy(update={"target": Target(signal="Speed", horizon_seconds=0.5)})
SENSOR = SPEED.model_copy(update={"target": Target(signal="First")})


class App(Car):
    """A vehicle and its application. In virtual time, its speed rises by 1 m/s with each row."""

    def __init__(self, directory):
        super().__init__(directory)
        self.config, self.dbc = directory / "hetertrain.toml", directory / "car.dbc"
        self.dbc.write_text(DBC)
        self.configure(signals="file:none", predict_signals=["*"])
        self.rows, self.wanted, self.unit = 0, set(), "km/h"
        self.values = lambda: {"Speed": 3.6 * self.rows, "First": 7.0}

    def configure(self, **settings):
        settings |= {"node": "car", "state_directory": str(self.config.parent)}
        lines = (f"{name} = {json.dumps(value)}" for name, value in settings.items())
        self.config.write_text("\n".join(["[vehicle]", *lines]))

    def install(self, declared=SPEED, factor=1.0, watch="", graph=None):
        """Activate a release that returns the last row's first value times a factor."""
        weights = np.zeros(((declared or SPEED).window, 1))
        weights[-1] = factor
        graph = graph or linear_graph(weights)
        name, release, _ = make_release(
            self.store, self.number + 1, watch, graph=graph, input=declared
        )
        self.order(release)
        assert self.look()[name].state == "in_use"
        return name

    def predictions(self, **options):
        return hetertrain.predictions("slope", config=self.config, **options)

    def open_source(self, _settings, on_signals):
        self.on_signals = on_signals
        self.source = SimpleNamespace(
            want=lambda n, *_: self.wanted.update(n), stop=self.wanted.clear, late_seconds=0.0
        )
        return self.source

    def tick(self, rows=1):
        for _ in range(rows):
            self.rows += 1
            assert self.rows < 5000, "the application would wait for ever"
            if self.wanted and (values := self.values()):
                self.on_signals(SignalsHeard(values, False, units={"Speed": self.unit}))

    def write_log(self, seconds):
        log = self.config.parent / "trip.log"
        with can.Logger(log) as write:
            for number in range(round(seconds * 10)):
                speed = (360 * (number % 80)).to_bytes(2, "little").hex()
                write(frame(256, speed, timestamp=1e9 + number / 10))
                write(frame(257, "0007", timestamp=1e9 + number / 10))
        return log


@pytest.fixture
def real(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    return App(tmp_path)


@pytest.fixture
def app(real, monkeypatch):
    monkeypatch.setattr(stream_module, "source_of", real.open_source)
    monkeypatch.setattr(stream_module, "uptime", lambda: real.rows / 10 - 0.05)
    changed = threading.Condition()
    changed.wait = lambda _: real.tick()
    monkeypatch.setattr(stream_module, "threading", SimpleNamespace(Condition=lambda: changed))
    return real


def until(stream, status):
    return next(each for each in stream if each.status == status)


def test_it_follows_releases_and_a_rollback_without_losing_a_window(app):
    stream = app.predictions()
    assert [(each.status, each.outputs) for each in (next(stream), next(stream))] == [
        ("no_model", {})
    ] * 2
    good = app.install(FORECAST, watch="mae <= 6 for 3s")
    assert next(stream).status == "warming_up"
    seen = [until(stream, "ok")]

    def drive():
        for _ in range(60):
            seen.append(next(stream))
            states = app.look(0.1)
        return states

    state = drive()[good]
    assert (state.is_good, state.metrics) == (True, {"mae": 5, "mse": 25})
    assert seen[5].outcomes == ((seen[0].time, seen[0].outputs["y"], seen[5].outputs["y"]),)
    bad = app.install(FORECAST, factor=2, watch="mae <= 6 for 3s")
    states = drive()
    assert (states[bad].state, states[good].metrics["mae"]) == ("taken_back", 5)
    assert [seen[n].release.version for n in (60, 61, -1)] == [10, 20, 10]
    assert set(np.diff([each.window[-1, 0] for each in seen])) == {1}
    assert all(each.outputs["y"] == each.window[-1, 0] * each.release.version / 10 for each in seen)


def test_a_shadow_runs_in_its_own_process_which_may_hang_or_die(app, monkeypatch):
    monkeypatch.setattr(shadow_run, "ROUND_SECONDS", 0.1)
    monkeypatch.setattr(shadow_run, "RESTART_SECONDS", 0.3)
    started, start = [], subprocess.Popen
    monkeypatch.setattr(
        subprocess, "Popen", lambda *a, **k: started.append(start(*a, **k)) or started[-1]
    )
    app.install(FORECAST)
    graph = linear_graph(np.array([[0.0], [0.0], [2.0]]))
    name, release, _ = make_release(app.store, 2, graph=graph, input=FORECAST)
    app.order(as_shadow(release))
    assert app.look()[name].state == "shadow"
    stream, reports = app.predictions(), app.folder / "reports"

    def drive():
        for each in (until(stream, "ok") for _ in range(2)):
            assert each.outputs["y"] == each.window[-1, 0], "the active model has answered"

    def next_pair(is_expected):
        def found():
            lines = map(json.loads, reports.read_text().split("\n")[:-1])
            return next(
                (e for e in lines if "shadow" in e and is_expected(e["candidate"]["mae"])), None
            )

        reports.write_text("")
        wait_until(found, "a pair", meanwhile=lambda: (drive(), time.sleep(0.1)))
        return found()

    pair = next_pair(math.isfinite)
    assert (pair["shadow"], pair["active"]["mae"]) == (name, 5)
    assert pair["candidate"]["mae"] != 5
    started[-1].send_signal(signal.SIGSTOP)
    for _ in range(100):
        drive()
    started[-1].kill()
    next_pair(math.isnan)
    next_pair(math.isfinite)
    stream.close()
    wait_until(lambda: has_ended(started[-1].pid), "the end of the shadow's process")


@pytest.mark.parametrize("fault", [{"factor": math.inf}, {"graph": b"no graph"}])
def test_a_failing_model_gives_no_outputs_and_fails_its_trial(app, fault):
    name, stream = app.install(FORECAST, watch="mae <= 6 for 1h", **fault), app.predictions()
    assert not any(until(stream, "model_failed").outputs for _ in range(25))
    assert app.look()[name].state == "taken_back"
    assert (next(stream).status, app.wanted) == ("no_model", set())


def test_a_new_first_output_is_not_taken_for_the_target(app):
    app.install(SENSOR)
    until(stream := app.predictions(calibrate=True), "ok")
    graph = parser.parse_model("""<ir_version: 8, opset_import: ["" : 17]>
        net (float[1, 3, 1] x) => (float[1] spread, float[1] y) <float seven = {7}> {
        top = ReduceMax<axes = [1, 2], keepdims = 0>(x) spread = Sub(top, top)
        y = Add(spread, seven) }""")
    name = app.install(SENSOR, graph=graph.SerializeToString())
    assert {until(stream, "ok").outcomes[0].predicted for _ in range(20)} == {7}
    assert app.look()[name].metrics["mae"] == 0


def test_a_graph_that_cannot_be_loaded_names_both_runtimes(app):
    made = make_release(app.store, 1, graph=b"no graph", input=SPEED, runtime="onnxruntime 9.1")
    app.order(made[1])
    app.look()
    reason = until(app.predictions(), "model_failed").reason
    assert all(f"onnxruntime {each}" in reason for each in (version("onnxruntime"), "9.1"))


def test_a_release_with_another_input_or_with_none(app):
    app.install()
    until(stream := app.predictions(), "ok")
    app.install(SignalInput(signals=["First"], units=[""], rate=2, window=2))
    assert (until(stream, "ok").window.tolist(), app.wanted) == ([[7], [7]], {"First"})
    app.install(None)
    assert "SignalTask" in next(stream).reason


def test_a_declaration_that_the_manifest_compresses(app):
    names = [f"{'Vehicle.' * 10}Cell{number}" for number in range(128)]
    app.values = lambda: dict.fromkeys(names, 1.0)
    declared = SignalInput(signals=names, units=[""] * 128, rate=10, window=1)
    app.install(declared, graph=linear_graph(np.ones((1, 128))))
    found = until(app.predictions(), "ok")
    assert (found.outputs, type(found.release.manifest["input"])) == ({"y": 128}, str)


def test_a_slow_consumer_gets_the_newest_window_and_its_truth(app):
    app.install(FORECAST)
    first = until(stream := app.predictions(), "ok").outputs["y"]
    app.tick(1000)
    later = next(stream)
    assert later.outputs["y"] == first + 1000
    assert [each[1:] for each in later.outcomes] == [(first, first + 5)]


@pytest.mark.parametrize("values", [{}, {"Speed": None}, {"Speed": "fast"}, {"Speed": 1e300}])
def test_a_silent_or_invalid_signal_is_told_and_no_window_or_truth_crosses_the_gap(app, values):
    app.install(FORECAST)
    until(stream := app.predictions(), "ok")
    usual, app.values, lost_at = app.values, lambda: values, app.rows
    assert "Speed" in until(stream, "no_signal").reason
    assert app.rows - lost_at == (2 if values else 26)
    app.values, back_at = usual, app.rows
    after = [until(stream, "ok") for _ in range(6)]
    assert after[0].window.ravel().tolist() == [back_at + 1, back_at + 2, back_at + 3]
    assert [len(each.outcomes) for each in after] == [0, 0, 0, 0, 0, 1]


@pytest.mark.parametrize("values", [{}, {"Speed": 1.0}])
def test_a_release_is_not_rolled_back_while_there_is_nothing_to_measure(app, values):
    def run(seconds):
        for _ in range(seconds):
            app.tick(10)
            next(stream)
            states = app.look()
        return states

    first, stream = app.install(SENSOR, watch="mae < 1000 for 3s"), app.predictions()
    assert run(10)[first].is_good
    app.values = lambda: values
    run(5)
    second = app.install(SENSOR, watch="mae < 1000 for 3s")
    state = run(150)[second]
    assert (state.state, state.is_good, state.reports) == ("in_use", None, 0)
    assert app.look(100)[second].state == "taken_back", "once the application has died"


@pytest.mark.parametrize("hold", [150, math.inf])
def test_a_source_that_states_a_long_hold_time_need_not_repeat_its_values(app, hold):
    app.install()
    app.values = dict
    next(stream := app.predictions())
    app.on_signals(SignalsHeard({"Speed": 4.0}, False, holds={"Speed": hold}))
    app.tick(1000)
    assert next(stream).outputs == {"y": 4}


def test_a_late_source_gives_no_prediction_until_it_has_caught_up(app):
    app.install()
    until(stream := app.predictions(), "ok")
    app.source.late_seconds = 3.0
    assert (next(stream).reason, next(stream).reason) == (stream_module.LATE,) * 2
    app.source.late_seconds = 0.0
    assert next(stream).status == "ok"


def test_the_backlog_of_a_bus_gives_no_prediction_of_the_present(app):
    app.install()
    app.values = dict
    next(stream := app.predictions())

    def report(row, late_seconds):
        at = {"times": {"Speed": row / 10}, "until": row / 10 + 0.05}
        app.on_signals(SignalsHeard({"Speed": 4.0}, False, **at, late_seconds=late_seconds))

    for row in range(100):
        report(row, 60.0)
    assert next(stream).reason == stream_module.LATE
    report(100, 0.0)
    assert next(stream).outputs == {"y": 4}


def test_a_wrong_unit_is_no_signal(app):
    app.install()
    app.unit = "V"
    assert "cannot be converted" in until(app.predictions(), "no_signal").reason


def test_only_what_the_running_agent_allows_is_read(app):
    def agent(**consent):
        settings = app.settings.model_copy(update={"signals": "file:none", **consent})
        return publish_settings(settings, silent_logger())

    app.install(SENSOR)
    with agent():
        stream = app.predictions()
        assert (next(stream).status, app.wanted) == ("not_allowed", set())
    with agent(record_signals=("Sp*",)):
        assert (until(stream, "ok").outcomes, app.wanted) == ((), {"Speed"})
    assert {next(stream).status for _ in range(30)} == {"ok"}, "while the agent restarts"
    with agent(predict_signals=("*",)):
        assert next(each for each in stream if each.outcomes).outcomes[0].actual == 7
    app.configure(signals="file:none", record_signals=["*"], predict_signals=[])
    assert "Speed" in until(stream, "not_allowed").reason
    assert not app.wanted


@pytest.mark.parametrize(("declared", "truths"), [(FORECAST, [7, 8, 9]), (SENSOR, [7] * 8)])
def test_a_log_is_replayed_at_once_or_in_real_time_and_reports_nothing(
    real, capsys, declared, truths
):
    real.install(declared)
    log = real.write_log(1)
    words = f"vehicle predict slope --config {real.config} --replay {log} --dbc {real.dbc}".split()
    assert main([*words, "--json"]) == 0
    lines = list(map(json.loads, capsys.readouterr().out.splitlines()))
    outputs = {each["time"]: each["outputs"]["y"] for each in lines}
    assert outputs == {1e9 + number / 10: number for number in range(2, 10)}
    assert [o["actual"] for each in lines for o in each["outcomes"]] == truths
    assert main(words) == 0
    assert "version 10  y 9" in capsys.readouterr().out
    stream = real.predictions(signals=f"can:{log}", dbc=real.dbc)
    live = {each.time: each.outputs["y"] for each in stream if each.outputs}
    assert live.items() <= outputs.items()
    assert max(live) == max(outputs)
    assert not (real.folder / "reports").read_bytes()


def test_a_truth_that_is_logged_with_its_input_stays_with_it_between_rows(real):
    real.install(SENSOR)
    stamps = 1_790_000_000 * 10**9 + np.cumsum(np.random.default_rng(0).integers(4e7, 6e7, 40))
    rows = "".join(f"{stamp},{number},{number}\n" for number, stamp in enumerate(stamps))
    (log := real.config.parent / "trip.csv").write_text(f"time [ns],Speed,First\n{rows}")
    outcomes = [outcome for each in real.predictions(replay=log) for outcome in each.outcomes]
    latest = [np.sum(stamps / 1e9 <= each.time) - 1 for each in outcomes]
    assert [o.predicted for o in outcomes] == [o.actual for o in outcomes] == latest != []


def test_the_flag_that_an_ambiguous_table_asks_for_settles_it(real, tmp_path, capsys):
    real.install()
    (log := tmp_path / "trip.csv").write_text("time,Speed (km/h)\n0,0\n100,0\n200,36\n")
    words = f"vehicle predict slope --json --config {real.config} --replay {log}".split()
    assert main(words) != 0
    assert "time_unit" in capsys.readouterr().err
    assert main([*words, "--time-unit", "ms"]) == 0
    assert json.loads(capsys.readouterr().out)["outputs"] == {"y": 10}
    log.write_text("time [ms],Speed (clicks)\n0,0\n100,0\n200,36\n")
    assert main(words) != 0
    assert main([*words, "--stored-unit", "Speed", "km/h"]) == 0
    assert json.loads(capsys.readouterr().out)["outputs"] == {"y": 10}


SLOW_SENSOR = SENSOR.model_copy(update={"rate": 0.1, "window": 1})


def test_a_calibration_corrects_outputs_but_not_the_reports_and_is_kept_until_it_is_erased(
    app, monkeypatch, capsys
):
    monkeypatch.setattr(calibrating, "PAIR_SECONDS", 0.15)
    monkeypatch.setattr(stream_module, "time", SimpleNamespace(time=lambda: 1e9 + app.rows / 10))
    name = app.install(FORECAST)
    stream = app.predictions(calibrate=True)
    assert "tested on 0 of the 5" in until(stream, "ok").calibration.reason
    last = [next(stream) for _ in range(300)][-1]
    assert last.uncalibrated == last.window[-1, 0]
    assert last.outputs["y"] == pytest.approx(last.uncalibrated + 5, abs=0.1)
    assert last.outputs["y"].dtype == np.float32
    assert last.outcomes[0].actual - last.outcomes[0].predicted == 5
    assert app.look()[name].metrics == {"mae": 5, "mse": 25}

    assert until(app.predictions(), "ok").calibration is None, "it is an option"
    stream = app.predictions(calibrate=True)
    assert until(stream, "ok").calibration.is_applied
    own = hetertrain.release("slope", config=app.config).calibration()
    assert own.apply(200) == pytest.approx(205, abs=0.1)
    assert main(["vehicle", "erase", "--config", str(app.config)]) == 0
    assert "Erased the calibrations of 1 model" in capsys.readouterr().out
    assert not (app.folder / "calibration").read_bytes()
    assert (next(stream).uncalibrated, own.apply(200)) == (None, 200)


@pytest.mark.slow
def test_the_command_calibrates_a_replay_without_saving_it(real, tmp_path, capsys):
    real.install(SLOW_SENSOR)
    rows = (f"{10 * row},{row % 17},{1.25 * (row % 17) + 2}" for row in range(600))
    (log := tmp_path / "trip.csv").write_text("\n".join(["time (s),Speed (m/s),First", *rows]))
    words = f"vehicle predict slope --calibrate --config {real.config} --replay {log}".split()
    assert main([*words, "--json"]) == 0
    last = json.loads(capsys.readouterr().out.splitlines()[-1])
    assert (last["calibration"]["pairs"], last["uncalibrated"]) == (100, 4)
    assert last["caveat"] == ""
    assert last["outputs"]["y"] == pytest.approx(7, abs=0.1)
    assert main(words) == 0
    text = capsys.readouterr().out
    assert "(not calibrated: it has been tested on 0" in text
    assert "(calibrated from 4)" in text
    assert not (real.folder / "calibration").read_bytes()


def test_a_model_that_cannot_be_calibrated_still_predicts(app):
    app.install(SPEED)
    stream = app.predictions(calibrate=True)
    assert until(stream, "ok").calibration.reason == "the release declares no target"
    (app.folder / "interfaces.json").write_text("[{}]")
    app.install(SENSOR)
    (app.folder / "calibration").unlink()
    (app.folder / "calibration").mkdir()  # Root could write to any file.
    assert next(each for each in stream if each.outcomes).calibration.pairs == 0


def test_an_application_of_another_user_can_save_its_calibration_after_an_upgrade(app):
    app.install()
    (path := app.folder / "calibration").unlink()
    app.start()
    app.look()
    assert path.stat().st_mode & 0o777 == 0o666


def test_wrong_arguments_are_refused(real):
    for options, text in (
        ({"replay": "a.log"}, "no active release"),
        ({"replay": "a.log", "signals": "can:a.log"}, "either"),
        ({"time_unit": "ms"}, "needs replay"),
        ({"signals": "bus"}, "none of"),
        ({"signals": "can:a.log"}, "signals_dbc_file"),
    ):
        with pytest.raises(SettingsError, match=text):
            real.predictions(**options)
    real.install()
    with pytest.raises(LogError, match="no such file"):
        list(real.predictions(signals="can:a.log", dbc=real.dbc))
    real.dbc.write_text(DBC.replace("Speed", "Pace"))
    with pytest.raises(SettingsError, match="no signal 'Speed'"):
        list(real.predictions(signals="can:a.log", dbc=real.dbc))
    real.configure(signals="can:a.log", signals_dbc_file="gone.dbc", predict_signals=["*"])
    assert "gone.dbc" in until(real.predictions(), "no_signal").reason


@pytest.mark.slow
def test_the_command_needs_no_torch_and_leaves_no_backlog_in_a_pipe(real):
    real.install()
    code = "import sys; sys.modules['torch'] = None; from hetertrain._cli import main; exit(main())"
    words = ["vehicle", "predict", "slope", "--json", "--config", real.config, "--dbc", real.dbc]
    source = f"can:{real.write_log(WAIT_SECONDS)}"
    command = [sys.executable, "-c", code, *words, "--signals", source]
    with subprocess.Popen(command, stdout=subprocess.PIPE, bufsize=0) as process:
        wait_until(lambda: json.loads(process.stdout.readline())["outputs"], "a prediction")
        wait_until(lambda: any(fcntl.ioctl(process.stdout, termios.FIONREAD, bytes(4))), "another")
        with pytest.raises(subprocess.TimeoutExpired):
            process.wait(0.5)
        assert process.stdout.read(1 << 16).count(b"\n") == 1
        process.stdout.close()
        assert process.wait(WAIT_SECONDS) == 141


def test_a_model_without_a_target_reports_its_shadows_disagreement(app):
    app.install()
    graph, rule = linear_graph(np.array([[0.0], [0.0], [-1.0]])), "disagreement <= 0.4 for 0s"
    name, release, _ = make_release(app.store, 2, rule, graph=graph, input=SPEED)
    app.order(as_shadow(release))
    app.look()
    stream = app.predictions()
    wait_until(lambda: app.look()[name].recent, "a result", meanwhile=lambda: until(stream, "ok"))
    stream.close()
    assert Paired.from_bytes(app.look()[name].recent).value > 0.4
