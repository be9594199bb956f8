"""Federated dropout, as the manual has it, computes a narrower network."""

import re
import runpy

import pytest
import torch
from torch import nn
from torch.utils.flop_counter import FlopCounterMode

from hetertrain import Node, Task
from hetertrain_vehicle.trainer.trainer import Trainer
from tests.support.paths import ROOT

narrow_forward = runpy.run_path(str(ROOT / "examples/dropout/dropout.py"))["narrow_forward"]
PIXELS, LABELS = (
    torch.randn(8, 2, 6, 6, generator=torch.Generator().manual_seed(0)),
    torch.arange(8),
)


def network(width=16):
    torch.manual_seed(0)
    first = nn.Conv2d(2, width, 3), nn.Tanh(), nn.Conv2d(width, width, 3, bias=False), nn.Tanh()
    last = nn.Flatten(), nn.Linear(4 * width, width), nn.Tanh(), nn.Linear(width, 8)
    return nn.Sequential(*first, *last)


def operations(forward):
    with FlopCounterMode(display=False) as counter:
        forward().sum().backward()
    return counter.get_total_flops()


def test_half_of_the_units_take_the_operations_of_a_network_half_as_wide():
    sliced = operations(lambda: narrow_forward(network(), PIXELS, 0.5, 1))

    assert sliced == operations(lambda: network(8)(PIXELS))
    assert sliced < 0.4 * operations(lambda: network()(PIXELS))


@pytest.mark.parametrize("share", [1.0, 0.5, 0.01])
def test_outputs_and_gradients_are_those_of_masks_on_the_whole_network(share):
    sliced, masked, x = network(), network(), PIXELS
    found = narrow_forward(sliced, PIXELS, share, 1)
    found.square().sum().backward()

    for index, layer in enumerate(masked):
        x = layer(x)
        if isinstance(layer, nn.Tanh):
            kept = sliced[index - 1].weight.grad.flatten(1).any(1)
            assert kept.sum() == max(1, 16 * share)
            x = x * (kept / kept.float().mean()).view(-1, *[1] * (x.ndim - 2))
    x.square().sum().backward()

    torch.testing.assert_close(found, x)
    for ours, theirs in zip(sliced.parameters(), masked.parameters(), strict=True):
        torch.testing.assert_close(ours.grad, theirs.grad, rtol=1e-3, atol=1e-3)


@pytest.mark.parametrize(
    ("layer", "share", "text"),
    [
        (nn.BatchNorm2d(2, affine=False), 0.5, "BatchNorm2d.* cannot be sliced"),
        (nn.Conv2d(2, 2, 1, groups=2), 0.5, "groups=2.* cannot be sliced"),
        (nn.ReLU(), 0, "share must be above 0"),
    ],
)
def test_what_cannot_be_sliced_is_refused(layer, share, text):
    with pytest.raises(ValueError, match=text):
        narrow_forward(network().insert(0, layer), PIXELS, share, 1)


def test_the_manuals_step_trains_other_units_in_each_version_and_only_on_weak_vehicles():
    page = (ROOT / "docs/reference/tasks.md").read_text()
    blocks = re.findall(r"```python\n(.*?)```", page, re.DOTALL)
    (code,) = (block for block in blocks if "narrow_forward" in block)
    methods = {
        "train_batches": lambda *_: [(PIXELS, LABELS)],
        "optimizer": lambda _, model: torch.optim.SGD(model.parameters(), 0.1),
        **dict.fromkeys(("examples", "loss", "evaluate")),
    }
    exec(code, {"narrow_forward": narrow_forward, "network": network, "torch": torch}, methods)

    def trained(version, **labels):
        trainer = Trainer(type("Recipe", (Task,), methods)(), Node(id="car", labels=labels))
        trainer.version = version
        trainer.step()
        return (trainer.model[0].bias != network()[0].bias).tolist()

    assert sum(trained(0)) == 16
    assert sum(trained(0, width="0.5")) == 8
    assert trained(1, width="0.5") == trained(1, width="0.5") != trained(2, width="0.5")
