"""Skips tests on kernels without a sandbox, and lets it use only what an older Landlock has."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from hetertrain._sandbox import sandbox

needs_sandbox = pytest.mark.skipif(
    bool(sandbox.weaknesses(allow_older_landlock=True)), reason="this kernel has no sandbox"
)
"""For a test that enters the sandbox itself. By default, an agent or a cloud needs more."""


def at_python_start(monkeypatch: pytest.MonkeyPatch, folder: Path, code: str) -> None:
    """Have every interpreter that starts from now on run ``code`` first."""
    site = folder / "site"
    site.mkdir()
    (site / "sitecustomize.py").write_text(code)
    monkeypatch.setenv("PYTHONPATH", str(site), prepend=os.pathsep)


def cap_landlock(monkeypatch: pytest.MonkeyPatch, folder: Path, abi: int) -> None:
    """Use this version here and in new processes; skip the test if the kernel is older."""
    if sandbox._landlock_abi() < abi:
        pytest.skip(f"this kernel has no Landlock {abi}")
    monkeypatch.setattr(sandbox, "_landlock_abi", lambda: abi)
    code = f"from hetertrain._sandbox import sandbox; sandbox._landlock_abi = lambda: {abi}"
    at_python_start(monkeypatch, folder, code)
