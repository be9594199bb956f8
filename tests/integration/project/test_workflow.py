"""The workflow for GitHub, checked by a program from conda-forge."""

import subprocess

import pytest

from tests.support.paths import ROOT
from tests.support.programs import from_conda_forge
from tests.support.waiting import WAIT_SECONDS


@pytest.mark.slow
def test_the_github_workflow_passes_actionlint():
    actionlint = from_conda_forge("actionlint") / "actionlint"
    workflow = ROOT / ".github" / "workflows" / "ci.yml"
    subprocess.run([actionlint, workflow], check=True, timeout=WAIT_SECONDS)
