"""What a site does without ranks, and the namespace that its tests run in."""

from __future__ import annotations

import runpy
import sys

import pytest
import torch

from hetertrain import site
from hetertrain.site.batches import count_examples, kept
from hetertrain.site.stage import micro_batch_sizes
from hetertrain_bench.ranks import isolation_problem, run_isolated
from hetertrain_core.base.errors import SettingsError, SiteError, TrainError

needs_namespace = pytest.mark.skipif(bool(isolation_problem()), reason=isolation_problem())
REPORT = """
import socket
with socket.create_server(("127.0.0.1", 0)) as server:
    socket.create_connection(server.getsockname()).close()
print(len(open("/proc/net/route").readlines()[1:]), "routes")
"""


def test_micro_batches_hold_every_example_and_none_is_alone_without_need() -> None:
    for size_max in range(1, 9):
        for examples in range(1, 40):
            sizes = micro_batch_sizes(examples, size_max)
            assert sum(sizes) == examples
            assert max(sizes) - min(sizes) <= 1
            assert max(sizes) <= size_max + (size_max == 2)
            assert min(sizes) >= min(2, size_max, examples)


@pytest.mark.parametrize(
    ("inputs", "targets"),
    [(torch.ones(3), torch.ones(2)), ({"x": torch.ones(2)}, torch.ones(2)), (torch.ones(2), None)],
)
def test_a_malformed_batch_is_refused(inputs, targets) -> None:
    with pytest.raises(TrainError, match="lengths"):
        count_examples(inputs, targets)


def test_an_evaluation_refuses_a_mean_of_each_batch() -> None:
    with pytest.raises(TrainError, match="keep"):
        kept(torch.nn.functional.mse_loss, torch.ones(2), torch.ones(2))


@pytest.mark.parametrize(
    ("seconds", "cause"),
    [(None, "with torchrun"), (0.5, "at least 2"), (float("nan"), "must be finite")],
)
def test_a_site_needs_torchrun_and_a_usable_timeout(monkeypatch, seconds, cause) -> None:
    monkeypatch.delenv("RANK", raising=False)
    with pytest.raises(SettingsError, match=cause):
        site.init(seconds)


def test_a_torch_without_its_distributed_package_is_named_on_import(monkeypatch) -> None:
    monkeypatch.setattr(torch.distributed, "is_available", lambda: False)
    monkeypatch.setitem(sys.modules, "torch.distributed.rendezvous", None)
    monkeypatch.delitem(sys.modules, "hetertrain.site.ranks")
    with pytest.raises(SettingsError, match="USE_DISTRIBUTED=1"):
        runpy.run_path(site.__file__)


@pytest.mark.slow
@needs_namespace
def test_the_namespace_has_loopback_and_no_route() -> None:
    assert run_isolated([sys.executable, "-c", REPORT]) == "0 routes\n"


@pytest.mark.slow
@needs_namespace
def test_a_command_that_fails_or_hangs_is_reported() -> None:
    with pytest.raises(SiteError, match="3:\nthe cause"):
        run_isolated(["sh", "-c", "echo the cause >&2; exit 3"])
    with pytest.raises(SiteError, match=r"0\.2 s"):
        run_isolated(["sleep", "1000"], timeout_seconds=0.2)
