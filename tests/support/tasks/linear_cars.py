"""The images of the race of ten cars, with a model whose steps cost next to nothing."""

from torch import nn

from hetertrain._task import Node
from hetertrain_bench.pretrained import cars


class LinearCars(cars.CarResNet):
    """Classifies by the brightness of rows, which is what tells stripes apart."""

    def model(self, node: Node | None = None) -> nn.Module:
        """Build one linear layer behind BatchNorm."""
        del node
        rows = nn.AvgPool2d((1, 32))
        return nn.Sequential(rows, nn.Flatten(), nn.BatchNorm1d(96), nn.Linear(96, 10))
