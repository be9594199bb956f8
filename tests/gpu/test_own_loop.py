"""A loop of the user's own, and the public metrics, with tensors on a GPU."""

import multiprocessing

import numpy as np
import pytest
import torch

import hetertrain
from hetertrain import metrics
from hetertrain._arrays import load_initial
from hetertrain._join.session import Session
from hetertrain_core.codec.payload import array
from hetertrain_core.protocol.messages import TrainCommand
from hetertrain_core.transport.pipes.pipe import AgentEnd
from tests.support.gpu import DEVICE, on_gpu


def tensors():
    return {
        "w": torch.ones(2, 3, device=DEVICE).requires_grad_(),
        "half": torch.ones(2, dtype=torch.bfloat16, device=DEVICE),
        "own": torch.full((2,), 7.0, device=DEVICE),
        "steps": torch.zeros((), dtype=torch.int64, device=DEVICE),
    }


class Agent:
    """The other end of a session's pipe."""

    is_alive = True

    def start(self):
        ours, theirs = multiprocessing.Pipe()
        self.pipe = AgentEnd(ours)
        return theirs

    def stop(self, *_):
        pass

    trim_log = ask_to_end = wait = stop


@on_gpu
def test_a_session_takes_tensors_from_a_gpu():
    agent, given = Agent(), tensors()
    options = {"buffers": (), "local": ("own",), "label": "", "timeout_seconds": 60}
    with Session(given, agent=agent, **options) as session:
        agent.pipe.accept(ready := agent.pipe.receive())
        agent.pipe.command(TrainCommand(steps=1, is_fresh=False), vector := array(ready.size))
        assert next(session).arrays["own"].tolist() == [7, 7]
        session.publish(given, examples=1, steps=1, loss=given["w"].sum())
        assert agent.pipe.receive().loss == 6
    assert vector[:].tolist() == [1] * 8


@on_gpu
def test_an_initial_model_is_saved_from_a_gpu(tmp_path):
    hetertrain.save_initial(tensors(), tmp_path / "initial.safetensors")
    arrays, _ = load_initial(tmp_path / "initial.safetensors")
    assert (arrays["half"].dtype, arrays["w"].sum()) == (np.float32, 6)


@on_gpu
def test_metrics_take_tensors_from_a_gpu_and_lists_of_them():
    scores = torch.tensor([0.25, 0.75], device=DEVICE).requires_grad_()
    labels = torch.tensor([0, 1], device=DEVICE)
    assert float(metrics.auc(scores.bfloat16(), labels)) == 1
    assert float(metrics.iou(labels.view(1, 1, 2), labels.view(1, 1, 2))) == 1
    assert float(metrics.rmse(list(scores), list(labels))) == pytest.approx(0.25)
