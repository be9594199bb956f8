"""Fine-tunes timm's pretrained ResNet-18 on each vehicle's own images."""

import numpy as np
import timm
import torch

from hetertrain import Task


def load(node, part):
    data = np.load(node.data_directory / f"{part}.npz")
    pixels = torch.from_numpy(data["images"])[:, None] / 255
    return pixels.expand(-1, 3, -1, -1), torch.from_numpy(data["labels"])


class Perception(Task):
    headline_metric, headline_direction = "accuracy", "max"

    def model(self, node):
        return timm.create_model("resnet18.a1_in1k", pretrained=True, num_classes=10)

    def train_batches(self, node):
        images = torch.utils.data.TensorDataset(*load(node, "train"))
        return torch.utils.data.DataLoader(images, 32, shuffle=True, drop_last=True)

    def examples(self, node):
        return len(load(node, "train")[1])

    def loss(self, model, batch):
        return torch.nn.functional.cross_entropy(model(batch[0]), batch[1])

    def optimizer(self, model):
        optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
        self.scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 0.1, total_iters=20)
        return optimizer

    def local_step(self, model, optimizer, batches, step):
        loss = super().local_step(model, optimizer, batches, step)
        self.scheduler.step()
        return loss

    @torch.no_grad()
    def evaluate(self, model, node):
        pixels, labels = load(node, "held_out")
        is_right = model(pixels).argmax(1) == labels
        return {"accuracy": is_right.float().mean(), "examples": len(labels)}

    def inputs(self):
        return torch.zeros(1, 3, 32, 32)
