"""Three ranks under torchrun. All checks share one launch."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from hetertrain._sandbox.sandbox import weaknesses
from hetertrain_bench.ranks import isolation_problem, run_ranks, torchrun
from tests.support.sites import fleet, on_ranks
from tests.support.sites.namespace import FORKED_RANKS, run_forked
from tests.support.waiting import WAIT_SECONDS

pytestmark = [
    pytest.mark.slow,
    pytest.mark.broker,
    pytest.mark.skipif(bool(isolation_problem()), reason=isolation_problem()),
]


@pytest.fixture(scope="module")
def launch(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory):
    """Run the selected checks; return the folder of those that passed, and the ranks' output."""
    folder = tmp_path_factory.mktemp("site")
    items = (item for item in request.session.items if "launch" in item.fixturenames)
    selected = [item.callspec.params["check"] for item in items if item.module is request.module]
    _, output = run_forked(torchrun([*FORKED_RANKS, on_ranks.__file__, str(folder), *selected]))
    return folder, output


def test_the_launcher_returns_the_output_of_all_ranks() -> None:
    output = run_ranks(["--no-python", "printenv", "RANK"], timeout_seconds=WAIT_SECONDS)
    assert sorted(output.split()) == ["0", "1", "2"]


@pytest.mark.parametrize("check", [check.__name__ for check in on_ranks.CHECKS])
def test_on_three_ranks(launch: tuple[Path, str], check: str) -> None:
    folder, failure = launch
    assert len(list(folder.glob(f"{check}-?"))) == 3, failure


@pytest.mark.skipif(bool(weaknesses()), reason="this kernel lacks sandbox support")
def test_a_site_and_two_vehicles_train_one_job_through_a_kill_to_a_release(tmp_path: Path) -> None:
    code, output = run_forked([sys.executable, "-m", fleet.__name__, str(tmp_path)])
    assert code == 0, output
    assert "released" in output.splitlines()
