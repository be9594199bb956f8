"""A small ``LightningModule`` whose hooks a test replaces, with its task and a reference run."""

import warnings

import lightning.pytorch as pl
import torch
from torch import nn
from torch.utils.data import DataLoader

from hetertrain import LightningTask, Node
from hetertrain._task import MODEL_SEED
from hetertrain_vehicle.trainer.trainer import Trainer

NODE = Node(id="car")
ROWS = torch.randn(29, 4, generator=torch.Generator().manual_seed(0))
EPOCH = 5


def loaders(**options):
    """Return 18 training rows and 11 held-out ones, each with a short last batch."""
    return DataLoader(ROWS[:18], 4, **options), DataLoader(ROWS[18:], 4, **options)


class Regression:
    def __init__(self):
        super().__init__()
        self.net = nn.Sequential(nn.Linear(3, 4), nn.Tanh(), nn.Linear(4, 1))
        self.seen = []
        self.build()

    def build(self):
        pass

    def forward(self, x):
        return self.net(x).squeeze(1)

    def error(self, batch):
        return (self(batch[:, :3]) - batch[:, 3]).square().mean()

    def training_step(self, batch, batch_idx):
        self.seen.append((self.current_epoch, batch_idx, self.global_step))
        self.log("train_loss", loss := self.error(batch), on_epoch=True)
        return loss

    def validation_step(self, batch, *_indices):
        self.log("val/loss", self.error(batch))

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


def task_of(*, library=pl, data=loaders, options=None, ignored=(), **hooks):
    module = type("Wear", (Regression, library.LightningModule), hooks)

    class WearTask(LightningTask):
        headline_metric, trainer_options, ignored_hooks = "val/loss", options or {}, ignored

        def model(self):
            return module()

        def data(self, _node):
            return data()

    return WearTask()


def trained(steps=0, **arguments):
    trainer = Trainer(task_of(**arguments), NODE)
    for _ in range(steps):
        trainer.step_skipping()
    return trainer


def scheduled(make, **config):
    """Return a ``configure_optimizers`` with the scheduler ``make(optimizer, trainer)``."""

    def configure(self):
        optimizer = torch.optim.SGD(self.parameters(), 0.1)
        scheduler = make(optimizer, self.trainer)
        return {"optimizer": optimizer, "lr_scheduler": {"scheduler": scheduler, **config}}

    return configure


def by_lightning(task, library=pl):
    """Return the module after ``Trainer.fit``, its steps, and what ``Trainer.validate`` gives."""
    torch.manual_seed(MODEL_SEED)
    module, data = task.model(), task.data(NODE)
    data = data if isinstance(data, tuple) else (data,)
    off = ("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary")
    options = dict.fromkeys(off, False) | task.trainer_options
    with warnings.catch_warnings(action="ignore"):
        trainer = library.Trainer(accelerator="cpu", num_sanity_val_steps=0, **options)
        trainer.fit(module, *data)
        results = trainer.validate(module, data[-1], verbose=False)
    return module, trainer.global_step, {k: v for each in results for k, v in each.items()}
