"""The first installation says how far it is, and fails when pip does."""

import os
import shutil
import subprocess

from tests.support.paths import ROOT


def set_up(folder, pip_code):
    shutil.copytree(ROOT / "script", folder / "script")
    for name in ("pyproject.toml", "constraints.txt", ".python-version"):
        shutil.copy(ROOT / name, folder)
    pip = folder / ".venv/bin/pip"
    pip.parent.mkdir(parents=True)
    (folder / ".venv/lib/python3.14").mkdir(parents=True)
    pip.write_text(f"#!/bin/bash\n{pip_code}\n")
    pip.chmod(0o755)
    environment = os.environ | {"TORCH_INDEX": ""}
    command = [folder / "script/setup"]
    return subprocess.run(command, env=environment, capture_output=True, text=True, check=False)


def test_each_step_shows_its_progress(tmp_path):
    done = set_up(tmp_path, "echo Collecting numpy")

    assert done.returncode == 0
    assert "1/2 PyTorch: " in done.stderr
    assert "2/2 Heter-Train: " in done.stderr
    assert "MB in .venv" in done.stderr


def test_a_failed_installation_is_reported_and_not_marked_as_done(tmp_path):
    done = set_up(tmp_path, "echo no space left >&2; exit 1")

    assert done.returncode == 1
    assert "no space left" in done.stderr
    assert not list(tmp_path.glob(".venv/.installed-*"))
