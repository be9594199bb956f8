"""Each of two recurrent models carries its own state, or they are not compared."""

import re
import signal
import threading

import numpy as np
import pytest

from hetertrain._inference.graph.feedback import Feedback
from hetertrain._inference.shadow import sequences, shadow_run, shadow_state
from hetertrain_core.base.errors import SettingsError
from tests.support.nodes.model_folder import SAME

STATE = {"h": "h1", "c": "c1"}


def cell(scale=1.0, size=3, keep=0.8, batch="n"):
    """Two filters, with an LSTM's layout. Scale and size change the state, but not the output."""
    state = f"float[2, {batch}, {size}]"
    return f"""(float[{batch}, 1] x, {state} h, {state} c)
        => ({state} h1, {state} c1, float[{batch}] y)
        <float keep = {{{keep}}}, float scale = {{{scale}}}, float half = {{0.5}}> {{
        a = Mul(h, keep) b = Mul(x, scale) h1 = Add(a, b) d = Mul(c, half) c1 = Add(d, h1)
        e = ReduceMean<axes = [0, 2], keepdims = 0>(c1) y = Div(e, scale) }}"""


def start(rows=1, value=0.0):
    return {name: np.full((2, rows, 3), value) for name in STATE}


class App:
    """Observes the active model's own output, so that a fair second model has no error."""

    def __init__(self, car, state=STATE):
        self.model, self.rng = car.runner(state=state, metrics=self.score), np.random.default_rng(0)
        self.key, self.errors, self.lock = 0, {}, threading.Lock()

    def score(self, outputs, truth):
        key, expected = truth
        with self.lock:
            self.errors.setdefault(key, []).append(abs(outputs["y"] / expected - 1).max())
        return {"mae": 0}

    def drive(self, state, steps=1, change=np.array, has_keys=True):
        for _ in range(steps):
            self.key += 1
            inputs = {"x": self.rng.normal(5, 1, (len(state["h"][0]), 1)), **state}
            outputs = self.model.predict(inputs, key=self.key if has_keys else None).outputs
            if has_keys:
                self.model.observe(self.key, (self.key, outputs["y"]))
            state = {name: change(outputs[each]) for name, each in STATE.items()}
        return state

    def fair_pairs(self):
        """Count the pairs since the last call, none of which may be unfair."""
        self.model.flush()
        errors, self.errors = [each[1] for each in self.errors.values() if each[1:]], {}
        assert max(errors, default=0) < 0.005
        return len(errors)


@pytest.fixture
def app(car):
    car.install(cell()), car.install(cell(scale=3.0, size=5), "shadow")
    return App(car)


def test_sequences_are_followed_through_copies_resets_and_predictions_without_a_key(
    app, car, monkeypatch
):
    monkeypatch.setattr(sequences, "HASHES_MAX", 20)
    monkeypatch.setattr(shadow_state, "STATE_BYTES_MAX", 20_000)
    wheels, changes = [start()] * 4, (np.array, np.ndarray.tolist, np.float64, np.float16)
    for step in range(30):
        wheels[step % 4] = wheels[step % 4] if step % 7 else start()
        for at in app.rng.permutation(4):
            wheels[at] = app.drive(wheels[at], change=changes[at], has_keys=step % 3 == 0)
    assert (app.fair_pairs(), car.warned(), len(app.model._sequences._origins)) == (40, {}, 20)


@pytest.mark.parametrize("batch", ["n", "3"])
def test_the_rows_of_a_batch_may_be_reordered_and_reset(car, batch):
    car.install(cell(batch=batch)), car.install(cell(3.0, 5, batch=batch), "shadow")
    (app := App(car)).drive(start(3), 20, lambda each: each[:, [2, 0, 1]] * [[1], [0], [1]])
    assert app.fair_pairs() == 20


def test_a_state_needs_no_batch_axis_is_not_scored_and_may_start_at_another_value(car):
    graph = "(float[n, 2] x, float[n, 2] s) => (float[n, 2] t, float[n, 2] y) {t = %s y = Neg(t)}"
    car.install(graph % "Add(s, x)"), car.install(graph % "Mul(s, x)", "shadow")
    with car.runner(state={"s": "t"}) as model:
        state = None
        for key in range(4):
            inputs = {"x": [3, 3], "s": state if key % 2 else [1, 1]}
            state = model.predict(inputs, key=key).outputs["t"]
            model.observe(key, [0, 0])
    assert (car.errors("active"), sorted(car.errors("candidate"))) == ([4, 7, 4, 7], [3, 3, 9, 9])


@pytest.mark.slow
@pytest.mark.parametrize(("keep", "least", "most"), [(0.98, 100, 200), (1.0, 0, 0)])
def test_a_late_shadow_is_compared_once_it_has_forgotten_its_start(
    car, monkeypatch, keep, least, most
):
    monkeypatch.setattr(shadow_state, "WITHHELD_MAX", 450)
    car.install(cell(keep=keep))
    state = (app := App(car)).drive(start(), 50)
    car.install(cell(3.0, keep=keep), "shadow")
    app.drive(state, 500)
    assert least <= app.fair_pairs() <= most
    assert ("state_not_followed" in car.warned()) == (not most)


def test_a_late_shadow_is_compared_although_a_foreign_state_locks_it(car, monkeypatch):
    monkeypatch.setattr(shadow_state, "RETRY_STEPS", 64)
    car.install(cell(9.0))
    state = (app := App(car)).drive(start(), 20)
    latch = "top = Constant<value_float = 99.0>() on = Greater(h, top) sum = Add(a, b)"
    car.install(cell().replace("h1 = Add(a, b)", f"{latch} h1 = Where(on, h, sum)"), "shadow")
    app.drive(state, 120)
    assert app.fair_pairs() > 10


def test_a_shadow_that_falls_behind_or_is_restarted_catches_up(app, monkeypatch):
    monkeypatch.setattr(shadow_run, "QUEUE_LENGTH_MAX", 60)
    monkeypatch.setattr(shadow_run, "retry_seconds", lambda *_: 0)
    state = app.drive(start())
    assert app.fair_pairs() == 1
    (process := app.model._shadow.process).send_signal(signal.SIGSTOP)
    state = app.drive(state, 70)
    process.send_signal(signal.SIGCONT)
    assert app.fair_pairs() == 60
    state = app.drive(state, 50)
    assert 10 < app.fair_pairs() < 30
    process.terminate()
    app.drive(state, 50)
    assert 10 < app.fair_pairs() < 30


@pytest.mark.parametrize(("size", "pairs"), [(3, 20), (4, 120)])
def test_a_new_release_is_not_compared_on_the_state_of_the_old_one(car, size, pairs):
    car.install(cell())
    state = (app := App(car)).drive(start(), 5)
    car.install(cell(0.1, size)), car.install(cell(), "shadow")
    app.drive(state, 120), app.drive(start(), 5)
    assert app.fair_pairs() == pairs + 5


def test_an_altered_state_gives_a_warning_and_no_pairs(app, car):
    app.drive(start(), 150, lambda each: each.clip(0, 1))
    assert (app.fair_pairs(), [*car.warned()]) == (1, ["state_not_followed"])


def test_a_release_without_the_state_fails_on_either_side(car):
    car.install(cell()), car.install(SAME, "shadow")
    car.once(inputs := {"x": [[1]], **start()}, 1, state=STATE)
    car.install(cell().replace("c1", "c2"))
    assert "lacks the output c1" in car.once(inputs, 1, state=STATE).reason
    assert (car.errors(), car.errors("candidate")) == ([0, None], [None])


@pytest.mark.parametrize(
    ("state", "text"),
    [(["h"], "form"), ({"h": 1}, "form"), ({"g": "h1"}, "input g"), ({"h1": "h"}, '{"h": "h1"}')],
)
def test_a_wrong_declaration_is_refused(car, state, text):
    car.install(cell())
    with pytest.raises(SettingsError, match=text):
        car.runner(state=state).predict({"x": [[1]], **start()})


@pytest.mark.parametrize("state", [None, {"h": "h1"}])
def test_undeclared_feedback_gives_one_warning_with_the_remedy_and_no_pairs(car, state):
    car.install(cell()), car.install(cell(3.0), "shadow")
    (app := App(car, state)).drive(start(), 30)
    app.model.close()
    (warning,) = car.log
    assert '"h": "h1"' in warning["reason"]
    assert '"c": "c1"' in warning["reason"]
    assert (len(car.lines()), car.lines("candidate")) == (30, [])


@pytest.mark.parametrize("shape", [(1, 3), (20, 3), (500, 8)])
def test_a_prediction_in_a_slice_or_a_sliding_window_is_noticed(shape):
    feedback, rng, window = Feedback({}), np.random.default_rng(0), np.ones(shape)
    for _ in range(12):
        feedback.suspects({"x": window}, {"y": (y := np.float32(np.sin(window.sum())))}, "y")
        window = np.vstack([window[1:], [y, *rng.random(shape[1] - 1)]])
    assert re.search(r"input x\b.*output y\b.*state=", feedback.advice)


NOISE = np.random.default_rng(0).normal(size=1500)


@pytest.mark.parametrize(
    ("series", "window", "model"),
    [
        (NOISE, 5, lambda x: x),
        (NOISE, 1000, lambda x: x[140]),
        (np.zeros(300), 1, lambda x: x),
        (np.full(300, np.pi), 3, np.mean),
        (np.arange(300), 1, lambda x: x + 1),
        (np.arange(300) / 10, 1, lambda x: x + 0.1),
        (np.arange(300) / 255, 1, lambda x: 2 * x),
        (np.sin(np.arange(300) * np.pi / 50), 1, np.negative),
        (48 + np.arange(300) / 1e5, 2, lambda x: 2 * x[1] - x[0]),
        (NOISE.cumsum().round() / 3.6, 2, lambda x: 2 * x[1] - x[0]),
    ],
)
def test_copies_constants_and_exact_forecasts_are_no_feedback(series, window, model):
    feedback = Feedback({})
    for each in np.lib.stride_tricks.sliding_window_view(np.float32(series), window):
        feedback.suspects({"x": each}, {"y": model(each)}, "y")
    assert not feedback.advice


SUM = """(float[n, 1] x, float[n, 1] s) => (float[n, 1] y, float[n, 1] t)
    { y = Add(s, x) t = %s(y) }"""


@pytest.mark.parametrize(
    ("limit", "inputs", "change"),
    [("Relu", [[-1], [-1]], np.asarray), ("Sign", [[2], [5]], np.array)],
)
def test_equal_states_of_the_active_model_stay_apart_in_the_second(car, limit, inputs, change):
    car.install(SUM % limit), car.install(SUM % "Identity", "shadow")
    with car.runner(state={"s": "t"}) as model:
        state = None
        for key in range(6):
            feed = {"x": inputs, "s": change(state) if key % 3 else np.zeros((2, 1))}
            state = model.predict(feed, key=key).outputs["t"]
            model.observe(key, np.multiply(inputs, key % 3 + 1))
    assert car.errors("candidate") == [0] * 6


def test_a_scored_output_stays_so_when_it_is_declared_as_state(car):
    car.install(SUM % "Neg")
    car.once({"x": [1], "s": [0]}, 1), car.once({"x": [1], "s": [0]}, 1, state={"s": "y"})
    assert (car.errors(), list(car.warned())) == ([0, 0], ["output_assumed"])


@pytest.mark.parametrize(("step", "kind"), [(1, np.int64), (-5e-4, np.float32), (1.37, np.float16)])
def test_an_undeclared_counter_or_a_slow_or_rounded_state_is_noticed(step, kind):
    feedback, state, other = Feedback({}), np.float32([80]), np.zeros(1)
    for _ in range(15):
        inputs, state = {"x": other, "s": kind(state)}, state + np.float32(step)
        feedback.suspects(inputs, {"y": other, "t": state}, "y")
    assert feedback.advice.endswith('state={"s": "t"}')
