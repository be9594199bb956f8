"""Tasks in the style of well-known training scripts, on one vehicle and in a plain loop."""

import math
from dataclasses import dataclass
from functools import cache
from itertools import chain, repeat

import onnxruntime
import pytest
import torch
from torch import nn
from torch.utils.data import default_collate

from hetertrain import load_model
from hetertrain._task import MODEL_SEED, find_task
from hetertrain_cloud.control.jobs.models import model_file
from hetertrain_cloud.store.history import JobHistory
from hetertrain_lab.sim.scenario import parse_scenario
from hetertrain_lab.sim.simulator import SimulatedFleet, memory_directory
from tests.support.plugins.marks import with_soak
from tests.support.tasks.scripts import data, small_gpt, word_model

pytestmark = pytest.mark.slow

STEPS = 300
LOSS_RATIO_MAX = 1.12
"""Six seeds gave 0.87 to 1.08. A wrong schedule can hide in that, so the rates are compared too."""


def classification_metrics(logits, labels):
    hits = (logits.argmax(1) == labels).float()
    return {
        "loss": nn.functional.cross_entropy(logits, labels),
        "accuracy": hits.mean(),
        "recall": torch.stack([hits[labels == each].mean() for each in labels.unique()]).mean(),
    }


def score_images(task, predict):
    images, labels = task.val_set.tensors
    return classification_metrics(predict(images)[0], labels)


def score_sentences(task, predict):
    batch = default_collate(task.val_set)
    logits = predict(batch["input_ids"], batch["attention_mask"])[0]
    return classification_metrics(logits, batch["labels"])


def score_words(task, predict):
    loss, hidden = 0.0, word_model.init_hidden()
    for words, targets in task.val_data:
        output, *hidden = predict(words, *hidden)
        loss += nn.functional.nll_loss(output, targets) / len(task.val_data)
    return {"loss": loss, "perplexity": math.exp(loss)}


def score_blocks(task, predict):
    torch.manual_seed(MODEL_SEED)  # Every evaluation draws these batches.
    batches = [small_gpt.get_batch(task.val_data) for _ in range(small_gpt.EVAL_ITERS)]
    tokens, targets = map(torch.cat, zip(*batches, strict=True))
    logits = torch.cat([predict(tokens[:, : end + 1])[0] for end in range(small_gpt.BLOCK)], 1)
    return classification_metrics(logits.flatten(0, 1), targets.flatten())


SCORERS = {
    "image_classifier": score_images,
    "word_model": score_words,
    "small_gpt": score_blocks,
    "text_classifier": score_sentences,
    "averaged_classifier": score_images,
}


@dataclass(frozen=True)
class Run:
    model: nn.Module
    metrics: dict[str, float]
    rates: list[float]
    """The optimiser's learning rate after each step."""


def reference_of(script):
    return f"tests.support.tasks.scripts.{script}:"


@cache
def plain_loop(reference, seed=0):
    task, rates = find_task(reference)(), []
    torch.manual_seed(seed)
    model = task.model(None)
    optimizer = task.optimizer(model)
    batches = chain.from_iterable(repeat(task.train_batches(None)))
    for _ in range(STEPS):
        task.local_step(model, optimizer, batches, None)
        rates.append(optimizer.param_groups[0]["lr"])
    torch.manual_seed(MODEL_SEED)
    metrics = task.evaluate(model.eval(), None)
    return Run(model, {name: float(value) for name, value in metrics.items()}, rates)


@cache
def one_vehicle(reference, seed=0, *, restarts):
    """Return the last version that the vehicle has evaluated, with the job's metrics for it."""
    task_class, rates, optimizers = find_task(reference), [], set()
    local_step = task_class.local_step

    def recorded_step(task, model, optimizer, batches, step):
        loss = local_step(task, model, optimizer, batches, step)
        rates.append(optimizer.param_groups[0]["lr"])
        optimizers.add(optimizer)
        return loss

    troubles = {"crash_seconds": 12, "restart_seconds": (1, 1)} if restarts else {}
    plain = {
        "name": "script",
        "seconds": 600,
        "steps": STEPS,
        "evaluation_seconds": 600,
        "job": {"evaluate_on_nodes": True, "evaluation_seconds": 5, "sync_seconds": 10},
        "vehicles": [{"count": 1, "step_seconds": (0.2, 0.2), **troubles}],
        "learning": {"task": reference},
    }
    with memory_directory() as directory, pytest.MonkeyPatch.context() as patch:
        patch.setattr(task_class, "local_step", recorded_step)
        result = SimulatedFleet(parse_scenario(plain), seed, directory, is_checked=False).run()
        rows = JobHistory(directory / "cloud").metrics()
        model = load_model(task_class(), model_file(directory / "cloud", rows[-1]["version"]))
    assert len(optimizers) >= 5
    assert len(rows) >= 5
    assert result.crashes >= (2 if restarts else 0)
    return Run(model, rows[-1]["metrics"], rates[:STEPS])


def exported(task, model, directory):
    """Export a model as for a release, and return a function that runs the ONNX file."""
    task.export(model, directory)
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1
    session = onnxruntime.InferenceSession(directory / "model.onnx", options)

    def predict(*tensors):
        feed = {each.name: x.numpy() for each, x in zip(session.get_inputs(), tensors, strict=True)}
        return [torch.from_numpy(each) for each in session.run(None, feed)]

    return predict


@pytest.mark.parametrize(
    "restarts", [pytest.param(False, marks=pytest.mark.soak), True], ids=["steady", "restarting"]
)
@pytest.mark.parametrize("script", with_soak(SCORERS, "image_classifier"))
def test_one_vehicle_ends_about_where_a_plain_loop_does(script, restarts):
    reference = reference_of(script)
    plain, vehicle = plain_loop(reference), one_vehicle(reference, restarts=restarts)

    choices = data.CLASSES if "accuracy" in plain.metrics else data.VOCABULARY
    assert plain.metrics["loss"] < 0.6 * math.log(choices)
    assert vehicle.metrics["loss"] < LOSS_RATIO_MAX * plain.metrics["loss"]
    if script == "word_model":  # Its rate follows its losses, but never rises.
        assert vehicle.rates == sorted(vehicle.rates, reverse=True)
    else:
        assert vehicle.rates == pytest.approx(plain.rates)


@pytest.mark.soak
@pytest.mark.parametrize("script", SCORERS)
def test_each_reported_metric_is_that_of_the_exported_model(script, tmp_path):
    reference = reference_of(script)
    task, vehicle = find_task(reference)(), one_vehicle(reference, restarts=False)

    scores = SCORERS[script](task, exported(task, vehicle.model, tmp_path))

    expected = {name: float(scores[name]) for name in plain_loop(reference).metrics}
    assert vehicle.metrics == pytest.approx(expected, rel=1e-4)
