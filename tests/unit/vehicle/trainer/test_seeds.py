"""A random split is the same at each ignition, and the order of training is not."""

import json
import multiprocessing
import os
import random
import sys
from itertools import count

import numpy as np
import pandas as pd
import pytest
import torch
from safetensors.torch import save_file
from sklearn.model_selection import train_test_split
from torch import nn
from torch.utils.data import DataLoader, Dataset, random_split

from hetertrain import LightningTask, Node, Task
from hetertrain._task import build_model, find_task, load_task
from hetertrain_core.transport.pipes.pipe import AgentEnd
from hetertrain_vehicle.queries import measuring
from hetertrain_vehicle.settings import VehicleSettings
from hetertrain_vehicle.trainer.process.trainer_process import TrainerProcess
from hetertrain_vehicle.trainer.trainer import start_trainer
from hetertrain_vehicle.trainer.trainer_state import TrainerState

ROWS = [float(number) for number in range(40)]
NODE = Node(id="car", seed=7)
PROCESSES = count(1)


def by_random():
    random.shuffle(rows := list(ROWS))
    return rows[:8]


DRAWS = {
    "scikit-learn": lambda: train_test_split(ROWS, test_size=8)[1],
    "pandas": lambda: list(pd.Series(ROWS).sample(8)),
    "numpy": lambda: list(np.random.permutation(ROWS)[:8]),
    "random": by_random,
    "torch": lambda: list(random_split(ROWS, [32, 8])[1]),
}


def draw_with_all():
    return {row for draw in DRAWS.values() for row in draw()[:2]}


def new_process(seed=None):
    """Leave the generators in another state, or in the one that a script's fixed seed gives."""
    seed = seed or next(PROCESSES)
    random.seed(seed)
    np.random.seed(seed)
    torch.manual_seed(seed)


def ignition(task_class, folder, seed=None):
    new_process(seed)
    trainer = start_trainer(task_class, NODE, TrainerState(folder), "")
    trainer.ready()
    return trainer


class Plain(Task):
    def model(self, _node):
        return nn.Linear(1, 1)

    def train_batches(self, _node):
        return ROWS

    def examples(self, _node):
        return 32

    def loss(self, model, batch):
        self.batch = torch.as_tensor(batch).flatten().tolist()
        return model(torch.ones(1)).sum()

    def optimizer(self, model):
        draw_with_all()
        return torch.optim.SGD(model.parameters(), 0.0)

    def evaluate(self, _model, _node):
        return {}


@pytest.mark.parametrize("place", ["__init__", "model", "train_batches", "examples"])
def test_a_split_survives_restarts_and_reloads_wherever_it_is_drawn(place, tmp_path):
    def drawing(self, *arguments):
        self.held_out = draw_with_all()
        return getattr(Plain, place)(self, *arguments)

    task_class = type("Drawing", (Plain,), {place: drawing})
    first, second = ignition(task_class, tmp_path), ignition(task_class, tmp_path)
    second.step()
    assert first.task.held_out == second.task.held_out == second.with_new_data().task.held_out


def test_a_split_that_is_drawn_at_import_survives_a_restart(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "drawn_at_import.py").write_text(
        f"from {__name__} import Plain, draw_with_all\n"
        "class Drawn(Plain):\n    held_out = draw_with_all()\n"
    )

    def imported():
        new_process()
        found = find_task("drawn_at_import:Drawn").held_out
        del sys.modules["drawn_at_import"]
        return found

    assert imported() == imported()


@pytest.mark.parametrize("library", DRAWS)
def test_a_function_gives_training_counting_and_evaluation_the_same_split(library, tmp_path):
    seen = []

    class Calling(Plain):
        def train_batches(self, _node):
            seen.append(DRAWS[library]())
            return ROWS

        def examples(self, node):
            return len(self.train_batches(node))

        def evaluate(self, _model, node):
            return {"rows": self.examples(node)}

    ignition(Calling, tmp_path).measure()
    ignition(Calling, tmp_path).measure()
    assert seen == [seen[0]] * 6


@pytest.mark.slow
@pytest.mark.parametrize(
    "place", ["data", "data module", pytest.param("module", marks=pytest.mark.soak)]
)
def test_a_lightning_task_keeps_its_split_and_reshuffles(place, tmp_path):
    lightning, seen = pytest.importorskip("lightning.pytorch"), []

    class Hooks:
        def setup(self, stage=None):
            del stage
            seen.append(draw_with_all())

        def train_dataloader(self):
            return DataLoader(ROWS, 8, shuffle=True)

    class Module(*[Hooks] * (place == "module"), lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = nn.Linear(1, 1)

        def training_step(self, batch, _index):
            self.batch = batch.tolist()
            return self.layer(torch.ones(1)).sum()

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.0)

    class Drawing(LightningTask):
        def model(self):
            return Module()

        def data(self, _node):
            if place == "data":
                Hooks().setup()
                return Hooks().train_dataloader()
            data_module = type("Data", (Hooks, lightning.LightningDataModule), {})
            return data_module() if place == "data module" else None

    def first_batch():
        (trainer := ignition(Drawing, tmp_path)).step()
        return trainer.model.batch

    assert first_batch() != first_batch()
    assert seen == [seen[0]] * 2


class Windows(Dataset):
    def __len__(self):
        return 8

    def __getitem__(self, _index):
        return torch.tensor([np.random.rand(), random.random()])


@pytest.mark.parametrize("workers", [0, pytest.param(1, marks=pytest.mark.slow)])
def test_random_windows_differ_between_starts_although_a_script_fixes_its_seed(workers, tmp_path):
    context = multiprocessing.get_context("fork") if workers else None

    class Windowed(Plain):
        def train_batches(self, _node):
            new_process(42)
            return DataLoader(Windows(), 4, num_workers=workers, multiprocessing_context=context)

    def first_batch():
        (trainer := ignition(Windowed, tmp_path, 42)).step()
        return set(trainer.task.batch)

    assert not first_batch() & first_batch()


@pytest.mark.parametrize("wrap", [list, DataLoader, lambda rows: iter(rows * 9)])
def test_rows_that_the_task_shuffles_itself_begin_elsewhere_at_each_start(wrap, tmp_path):
    class Shuffled(Plain):
        def train_batches(self, _node):
            return wrap(random.sample(ROWS, len(ROWS)))

    def trip():
        (trainer := ignition(Shuffled, tmp_path)).step()
        TrainerState(tmp_path).save_position(trainer.position, "", is_last=True)
        return json.dumps(trainer.task.batch)

    assert len({trip(), trip(), trip()}) == 3


def test_loading_a_task_leaves_the_generators_of_reconnection_delays_alone():
    new_process(3)
    expected = random.getstate(), np.random.rand()
    new_process(3)
    build_model(load_task(f"{__name__}:Plain"), None)
    assert (random.getstate(), np.random.rand()) == expected


class DrawnInModel(Plain):
    held_out = ()

    def model(self, node):
        if node is not None:
            self.held_out = by_random()
        return super().model(node)

    def train_batches(self, _node):
        self.held_out = (*self.held_out, *draw_with_all())
        return ROWS

    def evaluate(self, _model, _node):
        return {"sum": sum(self.held_out)}


def test_a_private_evaluation_has_the_split_of_the_trainer(tmp_path):
    trainer = ignition(DrawnInModel, tmp_path)
    save_file(trainer.model.state_dict(), file := tmp_path / "model.safetensors")
    order = measuring.MeasuringRequest(
        task=f"{__name__}:DrawnInModel",
        model=str(file),
        metric="sum",
        node={"id": NODE.id, "seed": NODE.seed},
        import_path=[],
        seconds=60,
        threads=torch.get_num_threads(),
        nice=0,
        memory_mib=None,
    )
    new_process()
    assert measuring.measure(order) == trainer.measure()["sum"]


@pytest.mark.slow
def test_a_set_of_strings_has_the_same_order_in_each_trainer(tmp_path, monkeypatch):
    monkeypatch.delenv("PYTHONHASHSEED", raising=False)
    (file := tmp_path / "by_set.py").write_text(
        "from hetertrain_lab.least_squares import LeastSquaresTask\n"
        "class BySet(LeastSquaresTask):\n"
        "    def label(self, node):\n        return ''.join(set('abcdefghijklmnop'))\n"
    )
    task, labels = f"{file}:BySet", {"index": "0", "of": "2"}
    settings = VehicleSettings(
        job="j", node="n", task=task, labels=labels, state_directory=tmp_path
    )
    trainers = TrainerProcess(multiprocessing.get_context("spawn"), settings)

    def order():
        pipe = AgentEnd(trainers.start())
        try:
            return pipe.receive().label
        finally:
            pipe.close()
            trainers.stop()

    assert order() == order()
    assert "PYTHONHASHSEED" not in os.environ
