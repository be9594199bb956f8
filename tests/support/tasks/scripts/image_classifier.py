"""In the style of PyTorch's ImageNet example: BatchNorm, momentum, StepLR by epoch, meters."""

import torch
from torch import nn
from torch.utils.data import DataLoader

from hetertrain import Task
from tests.support.tasks.scripts.data import CLASSES, images


class AverageMeter:
    def __init__(self):
        self.sum = self.count = self.avg = 0

    def update(self, value, count):
        self.sum += value * count
        self.count += count
        self.avg = self.sum / self.count


class ImageClassifier(Task):
    headline_metric, headline_direction = "loss", "min"

    def __init__(self):
        self.train_set, self.val_set = images("train", 2000), images("val", 500)
        self.criterion, self.losses = nn.CrossEntropyLoss(), AverageMeter()
        self.batch_index = 0

    def model(self, _node):
        features = nn.Conv2d(1, 4, 3, padding=1), nn.BatchNorm2d(4), nn.ReLU(inplace=True)
        return nn.Sequential(*features, nn.Flatten(), nn.Dropout(0.1), nn.Linear(144, CLASSES))

    def train_batches(self, _node):
        self.train_loader = DataLoader(self.train_set, batch_size=32, shuffle=True)
        return self.train_loader

    def examples(self, _node):
        return len(self.train_set)

    def optimizer(self, model):
        optimizer = torch.optim.SGD(model.parameters(), 0.05, momentum=0.9, weight_decay=1e-4)
        self.scheduler = torch.optim.lr_scheduler.StepLR(optimizer, step_size=2, gamma=0.1)
        return optimizer

    def loss(self, model, batch):
        return self.criterion(model(batch[0]), batch[1])

    def local_step(self, model, optimizer, batches, _step):
        if self.batch_index == 0:
            model.train()
            self.losses = AverageMeter()
        batch = next(batches)
        loss = self.loss(model, batch)
        self.losses.update(loss.item(), len(batch[0]))
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        self.batch_index += 1
        if self.batch_index == len(self.train_loader):
            self.batch_index = 0
            self.scheduler.step()
        return self.losses.avg

    def evaluate(self, model, _node):
        losses, top1 = AverageMeter(), AverageMeter()
        model.eval()
        with torch.no_grad():
            for x, target in DataLoader(self.val_set, batch_size=128):
                output = model(x)
                losses.update(self.criterion(output, target).item(), len(x))
                top1.update(output.argmax(1).eq(target).float().mean(), len(x))
        return {"loss": losses.avg, "accuracy": top1.avg}

    def inputs(self):
        return torch.randn(1, 1, 6, 6)

    def state_dict(self):
        return {"batch_index": self.batch_index}

    def load_state_dict(self, state):
        self.batch_index = state["batch_index"]
