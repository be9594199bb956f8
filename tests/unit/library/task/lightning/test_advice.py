"""Whatever keeps a Lightning module from training is named, together with its remedy."""

import re
import subprocess
import sys
from itertools import repeat

import pytest
import pytorch_lightning
import torch
from torch import nn
from torch.optim.lr_scheduler import ReduceLROnPlateau, StepLR
from torch.utils.data import TensorDataset

from hetertrain._task import build_model, find_task
from hetertrain._task.failures import describe
from hetertrain._task.tensors import check_optimizer
from hetertrain_core.base.errors import NoDataError, TaskError
from hetertrain_core.releases.packages.task_imports import needed_libraries
from hetertrain_vehicle.dry_run.inspection import inspect_optimizer
from tests.support.tasks.lightning_modules import ROWS, scheduled, task_of, trained


def stop_late(module):
    if module.current_epoch > 99:
        module.trainer.should_stop = True


REFUSED = {
    "manual optimisation": {"automatic_optimization": False},
    "2 optimisers": {"configure_optimizers": lambda self: [torch.optim.SGD(self.parameters())] * 2},
    "takes dataloader_iter": {"training_step": lambda _, dataloader_iter: next(dataloader_iter)},
    "trainer.max_epochs.*trainer_options": {
        "configure_optimizers": scheduled(lambda o, trainer: StepLR(o, trainer.max_epochs))
    },
    "monitors 'val_loss'": {
        "configure_optimizers": scheduled(lambda o, _: ReduceLROnPlateau(o), monitor="val_loss")
    },
    "should_stop": {"on_train_start": lambda self: setattr(self.trainer, "should_stop", True)},
    "not support callbacks": {"options": {"callbacks": []}},
    "precision='16-mixed'": {"options": {"precision": "16-mixed"}},
    "max_epochs is '3'": {"options": {"max_epochs": "3"}},
    "give a tuple of names": {"ignored": ("setup",)},
    "no train_dataloader": {"data": lambda: None},
    "Tensor in place of a DataLoader": {"data": lambda: (ROWS, ROWS)},
    "same package": {"data": pytorch_lightning.LightningDataModule},
    "logs no metric": {"validation_step": lambda self, batch: self.error(batch)},
    "no validation_step": {"validation_step": None},
    "the module calls add_param_group": {
        "configure_optimizers": lambda self: torch.optim.SGD(self.net[2].parameters()),
        "on_train_epoch_start": lambda self: self.unfreeze_first(),
        "unfreeze_first": lambda self: self.optimizers().add_param_group(
            {"params": self.net[0].parameters()}
        ),
    },
    "on_train_epoch_end calls add_param_group": {
        "on_train_epoch_end": lambda self: (
            self.current_epoch > 99 and self.optimizers().add_param_group({})
        )
    },
    "on_validation_end sets trainer.should_stop": {"on_validation_end": stop_late},
    "lazy layer.*net.3.weight": {"configure_model": lambda self: self.net.append(nn.LazyLinear(1))},
    "on_train_start changes the optimiser": {
        "on_train_start": lambda self: self.optimizers().param_groups[0].update(lr=0.5)
    },
    r"builds net\.3\.bias, net\.3\.weight in setup": {
        "library": pytorch_lightning,
        "data": lambda: pytorch_lightning.LightningDataModule.from_datasets(TensorDataset(ROWS)),
        "setup": lambda self, **_: self.net.append(
            nn.Linear(1, len(self.trainer.datamodule.train_dataloader()))
        ),
    },
}
BARE = """
import lightning as L

class Tyres(L.LightningDataModule):
    def __init__(self, csv_path="data/tyres.csv", batch_size=8): ...

class Grip(L.LightningModule):
    def shared(self, stage):
        self.log(f"{stage}/acc", 1)

    def validation_step(self, batch):
        self.shared("val")

def main():
    L.Trainer(max_epochs=7, gradient_clip_val=0.5, devices=1)
"""
WITHOUT_LIGHTNING = """
import inspect, pydoc, sys
sys.modules.update(lightning=None, pytorch_lightning=None, torch=None)
import hetertrain
from hetertrain import *
inspect.getmembers(hetertrain), pydoc.render_doc(hetertrain), pydoc.render_doc(LightningTask)
class Wear(LightningTask): ...
"""


@pytest.mark.variations
@pytest.mark.parametrize("text", REFUSED)
def test_what_cannot_take_effect_is_refused_by_name(text):
    with pytest.raises(TaskError, match=text):
        trained(1, **REFUSED[text]).measure()


def test_a_module_may_have_an_attribute_should_stop_of_its_own():
    def note(module):
        module.should_stop = True

    assert trained(1, on_train_epoch_start=note).model.should_stop


def test_a_dry_run_without_data_names_a_second_optimiser():
    task = task_of(**REFUSED["2 optimisers"])
    assert "2 optimisers" in inspect_optimizer(task, build_model(task, None))[0].text


def test_an_empty_loader_makes_the_vehicle_wait():
    with pytest.raises(NoDataError):
        trained(data=lambda: torch.utils.data.DataLoader([]))


def test_an_endless_loader_needs_the_length_of_an_epoch(monkeypatch):
    trainer = trained(4, data=lambda: repeat(ROWS), options={"limit_train_batches": 3})
    assert trainer.model.seen[-1] == (1, 0, 3)
    monkeypatch.setattr("hetertrain._task.lightning.data.COUNT_SECONDS_MAX", 0)
    with pytest.raises(TaskError, match="limit_train_batches"):
        trained(data=lambda: repeat(ROWS))


@pytest.mark.parametrize("suffix", ["", ":Grip"])
def test_a_bare_module_gets_the_task_to_write(suffix, tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    (file := tmp_path / f"grip{len(suffix)}.py").write_text(BARE)
    with pytest.raises(TaskError) as caught:
        find_task(f"{file}{suffix}")
    exec(code := describe(caught.value).partition("\n")[2], names := {})
    task = names["GripTask"]()
    assert (task.headline_metric, task.headline_direction) == ("val/acc", "max")
    assert 'Tyres(csv_path=str(node.data_directory / "tyres.csv"))' in code
    assert task.trainer_options == {"max_epochs": 7, "gradient_clip_val": 0.5}


def test_the_result_of_configure_optimizers_leads_to_lightning_task():
    with pytest.raises(TaskError, match=r"optimizer returned dict.*LightningTask"):
        check_optimizer(task_of(), {"optimizer": None})


def test_a_package_needs_lightning_and_what_data_imports(tmp_path):
    (file := tmp_path / "task.py").write_text(
        "class Wear(LightningTask):\n    def data(self, node):\n        import pandas"
    )
    assert needed_libraries({"task.py": file}, "task", "") == ("lightning", "pandas")


@pytest.mark.slow
def test_without_lightning_only_a_subclass_fails_and_names_the_extra():
    done = subprocess.run(
        [sys.executable, "-c", WITHOUT_LIGHTNING], capture_output=True, text=True, check=False
    )
    assert re.search("TaskError: .*'lightning'", done.stderr)
