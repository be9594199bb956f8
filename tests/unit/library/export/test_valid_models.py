"""Valid code is exported: bags of embeddings, models that sample, and deferred annotations."""

import inspect
import random
from copy import deepcopy
from typing import TYPE_CHECKING

import pytest
import torch
from pydantic import BaseModel
from torch import nn

from hetertrain import Task
from hetertrain._export import GRAPH, export_model
from hetertrain._export.check import open_session
from hetertrain._export.verdict import judge_files
from hetertrain._export.verification import ExportVerification
from hetertrain._task import build_model
from hetertrain._task.loading import with_parameters
from hetertrain_core.base.errors import TaskError

if TYPE_CHECKING:
    from torch import Tensor

    from hetertrain import Node

pytestmark = pytest.mark.slow
EXAMPLE = torch.zeros(2, 6)
DRAWS = {
    "normal": lambda h: h + h.tanh().exp() * torch.randn_like(h) - torch.rand_like(h),
    "dropout": lambda h: nn.functional.dropout(h, 0.3, training=True),
    "bernoulli": lambda h: torch.bernoulli(h.sigmoid()),
    "distribution": lambda h: torch.distributions.Normal(h, 0.5, validate_args=False).rsample(),
    "mean and deviation": lambda h: torch.normal(h, h.sigmoid()),
    "fixed shape": lambda h: h + torch.randn(4),
    "category": lambda h: h + torch.multinomial(h.tanh().softmax(1), 1),
    "gumbel": nn.functional.gumbel_softmax,
}


class Sampling(nn.Module):
    def __init__(self, draw):
        super().__init__()
        self.draw, self.encoder, self.decoder = draw, nn.Linear(6, 4), nn.Linear(4, 6)

    def forward(self, x):
        return self.decoder(self.draw(self.encoder(x)))


def exported(model, inputs, folder):
    with (verification := ExportVerification()).applied():
        export_model(model, inputs, folder)
    return verification


def test_a_bag_of_embeddings_is_exported(tmp_path):
    model = nn.Sequential(nn.EmbeddingBag(20, 4), nn.Linear(4, 2))

    assert exported(model, torch.arange(10).view(2, 5), tmp_path).digest


@pytest.mark.variations
@pytest.mark.parametrize("kind", DRAWS)
def test_a_model_that_samples_is_verified_and_its_file_samples_too(kind, tmp_path):
    verification = exported(Sampling(DRAWS[kind]), EXAMPLE, tmp_path)

    session, feed = open_session(tmp_path / GRAPH), {"x": torch.zeros(64, 6).numpy()}
    assert not verification.doubt
    assert (session.run(None, feed)[0] != session.run(None, feed)[0]).any()


def test_a_file_that_samples_is_cleared_only_for_its_own_model(tmp_path):
    model = Sampling(lambda h: h + torch.randn_like(h)).eval()
    verification, louder = exported(model, EXAMPLE, tmp_path), deepcopy(model)
    louder.draw = lambda h: h + 1.05 * torch.randn_like(h)

    assert not judge_files(tmp_path, model, EXAMPLE, verification).doubts
    assert GRAPH in judge_files(tmp_path, louder, EXAMPLE, verification).doubts


@pytest.mark.soak
def test_draws_that_cannot_be_repeated_leave_a_doubt_and_refuse_nothing(tmp_path):
    model = Sampling(lambda h: h + torch.randint_like(h, 5))

    assert "random" in exported(model, EXAMPLE, tmp_path).doubt


@pytest.mark.soak
def test_a_draw_that_the_file_would_keep_as_a_constant_is_named(tmp_path):
    with pytest.raises(TaskError, match="random values"):
        exported(Sampling(lambda h: h + random.random()), EXAMPLE, tmp_path)


class Annotated(nn.Linear):
    def forward(self, x: Tensor) -> Tensor:
        return super().forward(x).reshape(len(x), -1)  # Only the strict trace keeps len(x) free.


def test_annotations_may_name_what_only_type_checkers_import(tmp_path):
    class Deferred(Task):
        train_batches = examples = loss = optimizer = evaluate = None

        class Parameters(BaseModel):
            rate: float = 0.1

        def __init__(self, node: Node | None = None):
            self.node = node

        def model(self, node: Node | None):
            assert node is None
            return Annotated(6, 2)

    before = inspect.get_annotations
    model = build_model(with_parameters(Deferred(), {"rate": 1}), None)

    assert exported(model, EXAMPLE, tmp_path).digest
    assert open_session(tmp_path / GRAPH).get_inputs()[0].shape == ["batch", 6]
    assert inspect.get_annotations is before
