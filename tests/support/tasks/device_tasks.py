"""Small classifiers of signals, each written as people do for a laptop or for a GPU."""

# ruff: noqa: ARG002  # The methods have the signatures that users write.

import copy

import numpy as np
import torch
from torch import nn
from torch.nn.functional import cross_entropy, l1_loss, one_hot
from torch.nn.utils.rnn import pack_padded_sequence
from torch.utils.data import DataLoader, TensorDataset

from hetertrain import Task, metrics

CLASSES, LENGTH = 4, 16
WEIGHTS = torch.tensor([1.0, 2.0, 1.0, 0.5])


def windows(count, seed):
    """Return noisy windows of shape (count, 4, 16), in which the label's channel is raised."""
    generator = torch.Generator().manual_seed(seed)
    labels = torch.randint(CLASSES, (count,), generator=generator)
    noise = torch.randn(count, CLASSES, LENGTH, generator=generator)
    return noise + 2 * one_hot(labels, CLASSES)[..., None], labels


def accuracy(predicted, labels):
    return {"accuracy": (predicted == labels).float().mean(), "examples": len(labels)}


class Network(nn.Module):
    def __init__(self):
        super().__init__()
        self.body = nn.Sequential(nn.Conv2d(CLASSES, 8, 3), nn.BatchNorm2d(8), nn.ReLU())
        self.head = nn.Linear(8, CLASSES)

    def forward(self, x):
        return self.head(self.body(x.unflatten(2, (4, 4))).mean((2, 3)))

    def predict(self, x):
        return self.forward(x).argmax(1)


class Plain(Task):
    """It names no device, as the manual's tasks do."""

    headline_metric, headline_direction = "accuracy", "max"

    def model(self, node):
        return Network()

    def train_batches(self, node):
        return DataLoader(TensorDataset(*windows(128, 1)), 16)

    def examples(self, node):
        return 128

    def loss(self, model, batch):
        return cross_entropy(model(batch[0]), batch[1])

    def optimizer(self, model):
        return torch.optim.AdamW(model.parameters(), 0.03)

    @torch.no_grad()
    def evaluate(self, model, node):
        x, y = windows(64, 2)
        return accuracy(model(x).argmax(1), y)

    def inputs(self):
        return torch.zeros(2, CLASSES, LENGTH)


class Sgd(Plain):
    def optimizer(self, model):
        groups = [{"params": each.parameters()} for each in (model.body, model.head)]
        return torch.optim.SGD(groups, 0.1, momentum=0.9)


# These evaluate in other ways.


class MovesItsBatch(Plain):
    @torch.no_grad()
    def evaluate(self, model, node):
        x, y = (each.to(next(model.parameters()).device) for each in windows(64, 2))
        return accuracy(model(x).argmax(1), y)


class MovesOnlyItsInputs(Plain):
    """Release 0.10.0 returned the outputs on the CPU."""

    @torch.no_grad()
    def evaluate(self, model, node):
        x, y = windows(64, 2)
        outputs = model(x.to(node.device if node else "cpu")).numpy()
        return {"accuracy": np.mean(outputs.argmax(1) == y.numpy()), "examples": len(y)}


class CallsAMethod(Plain):
    @torch.no_grad()
    def evaluate(self, model, node):
        x, y = windows(64, 2)
        return accuracy(model.predict(x), y)


class PoolsOnDevice(Plain):
    headline_metric = "f1"

    @torch.no_grad()
    def evaluate(self, model, node):
        x, y = (each.to(next(model.parameters()).device) for each in windows(64, 2))
        return {"f1": metrics.f1(model(x).argmax(1), y, "macro")}


class UsesTorchmetrics(Plain):
    @torch.no_grad()
    def evaluate(self, model, node):
        from torchmetrics.classification import MulticlassAccuracy

        device = next(model.parameters()).device
        metric = MulticlassAccuracy(CLASSES).to(device)
        x, y = windows(64, 2)
        metric.update(model(x.to(device)), y.to(device))
        return {"accuracy": metric.compute(), "examples": len(y)}


# These leave a tensor of their step on the CPU, in the line that ends with "stays".


class GlobalWeights(Plain):
    def loss(self, model, batch):
        return cross_entropy(model(batch[0]), batch[1], weight=WEIGHTS)  # stays


class HeldCriterion(Plain):
    def __init__(self):
        self.criterion = nn.CrossEntropyLoss(torch.ones(CLASSES))

    def loss(self, model, batch):
        return self.criterion(model(batch[0]), batch[1])  # stays


class AddsNoise(Plain):
    def loss(self, model, batch):
        noisy = batch[0] + 0.1 * torch.randn(batch[0].shape)  # stays
        return cross_entropy(model(noisy), batch[1])


class WeighsItsErrors(Plain):
    """Under a plain mode, PyTorch would drop these weights, and the task would learn nothing."""

    def loss(self, model, batch):
        logits, weight = model(batch[0]), torch.zeros(len(batch[1]), 2 * CLASSES)
        weight[:, :CLASSES] = 1
        wanted = one_hot(batch[1], CLASSES).float()
        both = torch.cat([logits, 5 * logits], 1), torch.cat([wanted, -5 * wanted], 1)
        return l1_loss(*both, weight=weight)  # stays


class CountsItsLabels(Plain):
    def __init__(self):
        self.counts = torch.zeros(CLASSES)

    def loss(self, model, batch):
        self.counts += one_hot(batch[1], CLASSES).sum(0)  # stays
        return super().loss(model, batch)


class UsesNumpy(Plain):
    def loss(self, model, batch):
        assert np.isfinite(batch[0].numpy()).all()  # stays
        return super().loss(model, batch)


class Recurrent(nn.Module):
    def __init__(self):
        super().__init__()
        self.cell, self.head = nn.GRU(CLASSES, 8, batch_first=True), nn.Linear(8, CLASSES)

    def forward(self, x):
        lengths, first = torch.full((len(x),), LENGTH), torch.zeros(1, len(x), 8)
        packed = pack_padded_sequence(x.transpose(1, 2), lengths.to(x.device), batch_first=True)
        return self.head(self.cell(packed, first)[1][0])


class PacksSequences(Plain):
    """Its lengths must be on the CPU and are not, and its first state is the other way round."""

    def model(self, node):
        return Recurrent()

    inputs = Task.inputs


# These are written for any device.


class PlacesItsTensors(Plain):
    def train_batches(self, node):
        self.weights = WEIGHTS.to(node.device)
        return super().train_batches(node)

    def loss(self, model, batch):
        x, y = batch
        order = torch.randperm(len(x))  # An index may be on the CPU, and so may a single number.
        x = x[order] * torch.tensor(1.0) + 0.1 * torch.randn(x.shape, device=x.device)
        x = x + torch.zeros(x.shape).to(x) + torch.zeros_like(x) + x.new_zeros(LENGTH)
        assert np.isfinite(x.cpu().numpy()).all()
        return cross_entropy(model(x), y[order], weight=self.weights)


class ScalesFloat16(Plain):
    def optimizer(self, model):
        if not hasattr(self, "scaler"):
            self.scaler = torch.amp.GradScaler(next(model.parameters()).device.type, 256.0)
        return super().optimizer(model)

    def local_step(self, model, optimizer, batches, step):
        x, y = next(batches)
        with torch.autocast(x.device.type, torch.float16):
            loss = cross_entropy(model(x), y)
        self.scaler.scale(loss).backward()
        self.scaler.unscale_(optimizer)
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        self.scaler.step(optimizer)
        self.scaler.update()
        return loss


class FusedWithScaler(ScalesFloat16):
    def optimizer(self, model):
        super().optimizer(model)
        return torch.optim.AdamW(model.parameters(), 0.03, fused=True)


class ChannelsLast(Plain):
    def model(self, node):
        return Network().to(memory_format=torch.channels_last)

    def loss(self, model, batch):
        with torch.autocast(batch[0].device.type, torch.bfloat16):
            return super().loss(model, batch)


class AveragesItsModel(Plain):
    def optimizer(self, model):
        self.average = copy.deepcopy(model).requires_grad_(False)
        return super().optimizer(model)

    def local_step(self, model, optimizer, batches, step):
        loss = super().local_step(model, optimizer, batches, step)
        for mean, each in zip(self.average.parameters(), model.parameters(), strict=True):
            mean.lerp_(each.detach(), 0.1)
        return loss


class PinnedWorkers(Plain):
    def train_batches(self, node):
        return DataLoader(TensorDataset(*windows(128, 1)), 16, num_workers=2, pin_memory=True)


class Compiled(Plain):
    def model(self, node):
        return torch.compile(Network())


class CompiledWithGraphs(MovesItsBatch):
    def model(self, node):
        return torch.compile(Network(), mode="reduce-overhead")


class CompiledWithWeights(Compiled, GlobalWeights):
    pass


class CapturesItsStep(Plain):
    """It records its whole step as a CUDA graph, again for each new optimiser."""

    def optimizer(self, model):
        self.graph = None
        return torch.optim.AdamW(model.parameters(), 0.03, capturable=True)

    def local_step(self, model, optimizer, batches, step):
        batch = next(batches)
        if self.graph is None:
            self.batch, side = [each.clone() for each in batch], torch.cuda.Stream()
            side.wait_stream(torch.cuda.current_stream())
            with torch.cuda.stream(side):
                super().local_step(model, optimizer, iter([self.batch]), step)
            torch.cuda.current_stream().wait_stream(side)
            optimizer.zero_grad()
            with torch.cuda.graph(graph := torch.cuda.CUDAGraph()):
                self.result = super().local_step(model, optimizer, iter([self.batch]), step)
            self.graph, self.result = graph, self.result.detach()
        for static, each in zip(self.batch, batch, strict=True):
            static.copy_(each)
        self.graph.replay()
        return self.result


class Generates(Plain):
    """A language model that learns to count, and is evaluated by ``generate``."""

    def model(self, node):
        from transformers import GPT2Config, GPT2LMHeadModel

        sizes = {"n_embd": 32, "n_layer": 1, "n_head": 2, "n_positions": 16, "vocab_size": 8}
        return GPT2LMHeadModel(GPT2Config(**sizes, bos_token_id=None, eos_token_id=None))

    def train_batches(self, node):
        return [(torch.arange(8)[:, None] + torch.arange(8)) % 8]

    def loss(self, model, batch):
        return model(batch, labels=batch).loss

    def optimizer(self, model):
        return torch.optim.AdamW(model.parameters(), 0.01)

    def evaluate(self, model, node):
        wanted = self.train_batches(node)[0].to(self.prompts_on(model))
        found = model.generate(wanted[:, :2], max_new_tokens=6, do_sample=False, pad_token_id=8)
        return accuracy(found, wanted)

    def prompts_on(self, model):
        return model.device

    inputs = Task.inputs


class GeneratesFromCpu(Generates):
    def prompts_on(self, model):
        return "cpu"
