"""A multi-machine node's steps on a real GPU; tests/support/sites/gpus.py has the stand-in's."""

import sys

import pytest

from tests.support.gpu import needs_real_gpu
from tests.support.paths import ROOT
from tests.support.processes.commands import run_program


@needs_real_gpu
@pytest.mark.parametrize("ranks", [1, 2])
def test_each_form_of_parallelism_has_the_losses_of_one_process(ranks):
    launcher = ["-m", "torch.distributed.run", "--standalone", f"--nproc-per-node={ranks}"]

    done = run_program([sys.executable, *launcher, "-m", "tests.support.sites.real_gpu"], cwd=ROOT)

    assert done.returncode == 0, done.stderr
