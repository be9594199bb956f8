"""A trainer starts without PyTorch's compiler, and its optimisers compute the same."""

import json

import pytest

from tests.support.processes.sandbox import run

TRAINING = """
import torch

def train(name, wrap=lambda step: step):
    torch.manual_seed(0)
    model = torch.nn.Linear(3, 2)
    optimizer = getattr(torch.optim, name)(model.parameters(), lr=0.1)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 2)

    def closure():
        optimizer.zero_grad()
        loss = model(torch.eye(3)).square().sum()
        loss.backward()
        return loss

    step = wrap(optimizer.step)
    for _ in range(3):
        step(closure)
        scheduler.step()
    optimizer.load_state_dict(optimizer.state_dict())
    return model.weight.flatten().tolist()

weights = {name: train(name) for name in ("SGD", "Adam", "AdamW", "RMSprop", "Adagrad", "LBFGS")}
"""
IN_A_TRAINER = f"""
import json, sys
from hetertrain_vehicle.trainer.process.trainer_process import _import_serve
_import_serve()
{TRAINING}
has_compiler, graphs = "torch._dynamo" in sys.modules, []
backend = lambda graph, _: graphs.append(graph) or graph
compiled = train("SGD", lambda step: torch.compile(step, backend=backend))
print(json.dumps([has_compiler, weights, compiled, len(graphs)]))
"""


@pytest.mark.slow
def test_optimisers_need_no_compiler_until_a_task_compiles_them():
    plain = {}
    exec(TRAINING, plain)

    has_compiler, weights, compiled, num_graphs = json.loads(run(IN_A_TRAINER))

    assert not has_compiler
    assert weights == plain["weights"]
    assert compiled == pytest.approx(weights["SGD"], abs=1e-6)
    assert num_graphs > 0
