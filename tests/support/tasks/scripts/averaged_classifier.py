"""In the style of timm and Lightning: averaged weights, mixup, a scheduler that is told the epoch
and the update, and metrics in the module that nobody resets.
"""

import math
from copy import deepcopy

import torch
from torch import nn
from torch.utils.data import DataLoader
from torchmetrics import MeanMetric, MetricCollection
from torchmetrics.classification import MulticlassAccuracy

from hetertrain import Task
from tests.support.tasks.scripts.data import CLASSES, images


class CosineScheduler:
    """Warms up by updates, and then decays by epochs. It counts neither."""

    def __init__(self, optimizer, epochs, warmup_updates):
        self.optimizer, self.epochs, self.warmup_updates = optimizer, epochs, warmup_updates
        for group in optimizer.param_groups:
            group.setdefault("initial_lr", group["lr"])
        self._scale(1e-4)

    def step(self, epoch):
        self._scale(0.02 + 0.98 * math.cos(min(1, epoch / self.epochs) * math.pi / 2) ** 2)

    def step_update(self, num_updates):
        if num_updates <= self.warmup_updates:
            self._scale(num_updates / self.warmup_updates)

    def _scale(self, factor):
        for group in self.optimizer.param_groups:
            group["lr"] = factor * group["initial_lr"]

    def state_dict(self):
        return {"epochs": self.epochs, "warmup_updates": self.warmup_updates}

    def load_state_dict(self, state):
        vars(self).update(state)


class Module(nn.Module):
    def __init__(self):
        super().__init__()
        hidden = nn.Linear(36, 16), nn.BatchNorm1d(16), nn.SiLU()
        self.net = nn.Sequential(nn.Flatten(), *hidden, nn.Linear(16, CLASSES))
        self.ema = deepcopy(self.net).eval().requires_grad_(False)
        metrics = {
            "accuracy": MulticlassAccuracy(CLASSES, average="micro"),
            "recall": MulticlassAccuracy(CLASSES, average="macro"),
        }
        self.val_metrics = MetricCollection(metrics)
        self.train_loss, self.val_loss = MeanMetric(), MeanMetric()

    def forward(self, x):
        return self.net(x) if self.training else self.ema(x)

    def update_ema(self):
        averages = self.ema.state_dict()
        for name, value in self.net.state_dict().items():
            old = averages[name]
            old.copy_(old.lerp(value, 0.05) if value.is_floating_point() else value)


class AveragedClassifier(Task):
    headline_metric, headline_direction = "loss", "min"

    def __init__(self):
        self.train_set, self.val_set = images("train", 2000), images("val", 500)
        self.num_updates = 0

    def model(self, _node):
        return Module()

    def train_batches(self, _node):
        self.loader = DataLoader(self.train_set, batch_size=32, shuffle=True, drop_last=True)
        return self.loader

    def examples(self, _node):
        return len(self.train_set)

    def optimizer(self, model):
        optimizer = torch.optim.SGD(model.net.parameters(), 0.03, momentum=0.9, nesterov=True)
        self.scheduler = CosineScheduler(optimizer, epochs=5, warmup_updates=40)
        return optimizer

    def loss(self, model, batch):
        x, target = batch[0], nn.functional.one_hot(batch[1], CLASSES).float()
        share = torch.distributions.Beta(0.2, 0.2).sample()
        x.lerp_(x.flip(0), share)
        return nn.functional.cross_entropy(model(x), target.lerp(target.flip(0), share))

    def local_step(self, model, optimizer, batches, _step):
        loss = self.loss(model, next(batches))
        model.train_loss(loss)
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        model.update_ema()
        self.num_updates += 1
        self.scheduler.step_update(num_updates=self.num_updates)
        if self.num_updates % len(self.loader) == 0:
            self.scheduler.step(self.num_updates // len(self.loader))
        return loss

    @torch.inference_mode()
    def evaluate(self, model, _node):
        for x, target in DataLoader(self.val_set, batch_size=128):
            logits = model(x)
            model.val_loss.update(nn.functional.cross_entropy(logits, target), len(x))
            model.val_metrics.update(logits, target)
        return {"loss": model.val_loss.compute(), **model.val_metrics.compute()}

    def inputs(self):
        return torch.randn(2, 1, 6, 6)

    def state_dict(self):
        return {"num_updates": self.num_updates}

    def load_state_dict(self, state):
        self.num_updates = state["num_updates"]
