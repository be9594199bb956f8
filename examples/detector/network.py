"""A detector in plain PyTorch. Each cell of a grid predicts the object whose centre lies in it."""

import torch
from torch import nn
from torch.nn import functional

CLASSES, STRIDE, BOXES = 2, 8, 8


def block(inputs, outputs, stride):
    convolution = nn.Conv2d(inputs, outputs, 3, stride, 1, bias=False)
    return convolution, nn.BatchNorm2d(outputs), nn.ReLU()


class Detector(nn.Module):
    def __init__(self):
        super().__init__()
        self.body = nn.Sequential(
            *block(3, 8, 2), *block(8, 16, 2), *block(16, 32, 2), *block(32, 32, 1)
        )
        self.classes, self.shapes = nn.Conv2d(32, CLASSES, 1), nn.Conv2d(32, 4, 1)
        nn.init.constant_(self.classes.bias, -3)  # Most cells are empty.

    def cells(self, image):
        """Return each cell's logits, and its box as a centre and a log size, in cells."""
        features = self.body(image)
        logits, shapes = (e(features).permute(0, 2, 3, 1) for e in (self.classes, self.shapes))
        rows, columns = (torch.arange(size, device=image.device) for size in logits.shape[1:3])
        middles = torch.stack(torch.meshgrid(columns, rows, indexing="xy"), -1) + 0.5
        return logits, torch.cat([middles + shapes[..., :2], shapes[..., 2:]], -1)

    def forward(self, image):
        """Return the best boxes of each image. Their number is fixed, so nothing branches."""
        logits, shapes = (each.flatten(1, 2) for each in self.cells(image))
        scores, labels = logits.sigmoid().max(-1)
        scores, best = scores.topk(BOXES)
        centres, sizes = shapes.gather(1, best[..., None].expand(-1, -1, 4)).split(2, -1)
        halves = sizes.clamp(max=3).exp() / 2
        # A box is a duplicate if it contains the centre of a better one.
        contains = ((centres[:, :, None] - centres[:, None]).abs() - halves[:, :, None]).amax(
            -1
        ) < 0
        return {
            "boxes": STRIDE * torch.cat([centres - halves, centres + halves], -1),
            "scores": scores * (1 - contains.float().tril(-1).amax(-1)),
            "labels": labels.gather(1, best),
        }

    def loss(self, images, objects):
        logits, shapes = self.cells(images)
        frames, rows = (objects[..., 4] >= 0).nonzero().T
        corners, labels = objects[frames, rows, :4] / STRIDE, objects[frames, rows, 4].long()
        centres, sizes = (corners[:, :2] + corners[:, 2:]) / 2, corners[:, 2:] - corners[:, :2]
        (x, y), wanted = centres.long().T, torch.zeros_like(logits)
        wanted[frames, y, x, labels] = 1
        missed = functional.binary_cross_entropy_with_logits(logits, wanted, reduction="sum")
        misplaced = (shapes[frames, y, x] - torch.cat([centres, sizes.log()], 1)).abs().sum()
        return (missed + misplaced) / max(len(frames), 1)
