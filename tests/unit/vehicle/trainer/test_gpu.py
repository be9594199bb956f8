"""A trainer on a stand-in for a GPU."""

import sys

import pytest
import torch

from tests.support.paths import ROOT
from tests.support.processes.commands import run_program

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(torch.__version__ < "2.13", reason="the stand-in needs PyTorch 2.13"),
]


def check(name):
    code = f"from tests.support.nodes import gpu_trainer; gpu_trainer.{name}()"
    done = run_program([sys.executable, "-c", code], cwd=ROOT)
    assert done.returncode == 0, done.stderr


def test_a_signal_task_evaluates_with_any_loss_that_it_can_train_with():
    check("evaluates_as_the_cpu_does")


def test_rebuilding_and_evaluating_leave_the_gpus_random_numbers_alone():
    check("keeps_its_random_numbers")
