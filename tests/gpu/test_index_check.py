"""The checks that keep a bad label from a GPU's kernels."""

import pytest
import torch
from torch.nn import functional

from hetertrain_vehicle.trainer.process.index_check import checked_indices
from tests.support.gpu import DEVICE, on_gpu

CALLS = {
    "cross_entropy": functional.cross_entropy,
    "pixels": lambda table, index: functional.nll_loss(table.T[None], index[None]),
    "embedding": lambda table, index: functional.embedding(index, table.T),
    "one_hot": lambda _, index: functional.one_hot(index, num_classes=3),
    "gather": lambda table, index: table.gather(dim=1, index=index[:, None]),
    "scatter_": lambda table, index: table.clone().scatter_(-1, index[:, None], 1.0),
    "index_select": lambda table, index: torch.index_select(table, 1, index),
    "class weights": lambda table, index: table[0][index],
    "last axis": lambda table, index: table[None, ..., index],
    "after a mask": lambda table, index: table[table[:, 0] > 0, index],
    "probabilities": lambda table, index: functional.binary_cross_entropy(table[:, 0], index / 2),
}


@on_gpu
def test_a_label_out_of_range_raises_before_its_kernel_and_a_sound_one_passes():
    table = torch.full((2, 3), 0.5, device=DEVICE)
    sound, bad, void = (torch.tensor([0, each], device=DEVICE) for each in (2, 3, 255))
    for name, call in CALLS.items():
        with checked_indices():
            found = call(table, sound)
            with pytest.raises(IndexError, match="expected a value from"):
                call(table, bad)
        assert found.cpu().equal(call(table, sound).cpu()), name
    with checked_indices():
        assert functional.cross_entropy(table, void, ignore_index=255).item() > 0
        assert table[:, -sound].sum().item() == 2


def test_a_checked_step_keeps_the_weights_of_its_loss():
    errors, weight = torch.tensor([1.0, 5.0]), torch.tensor([1.0, 0.0])

    with checked_indices():
        assert functional.l1_loss(errors, torch.zeros(2), weight=weight) == 1
