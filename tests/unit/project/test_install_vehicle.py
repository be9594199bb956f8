"""script/install-vehicle with the real pip, a stand-in project, and indexes of tiny wheels."""

from __future__ import annotations

import os
import shutil
import subprocess
import threading
import venv
import zipfile
from collections.abc import Iterator
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pip
import pytest

from tests.support.paths import ROOT
from tests.support.waiting import WAIT_SECONDS

PYPROJECT = '[build-system]\nrequires = []\nbuild-backend = "backend"\nbackend-path = ["."]\n'
BACKEND = """
import glob, os, shutil

def build_wheel(folder, *_, **__):
    return os.path.basename(shutil.copy(*glob.glob("*.whl"), folder))
"""


def write_wheel(folder: Path, name: str, version: str, *lines: str) -> Path:
    folder.mkdir(parents=True, exist_ok=True)
    files = {
        "METADATA": ("Metadata-Version: 2.1", f"Name: {name}", f"Version: {version}", *lines),
        "WHEEL": ("Wheel-Version: 1.0", "Root-Is-Purelib: true", "Tag: py3-none-any"),
        "RECORD": (),
    }
    with zipfile.ZipFile(path := folder / f"{name}-{version}-py3-none-any.whl", "w") as wheel:
        for file, content in files.items():
            wheel.writestr(f"{name}-{version}.dist-info/{file}", "\n".join(content))
    return path


class Board:
    """A checkout, an empty environment, and the indexes ``pypi`` and ``cpu`` at ``url``."""

    def __init__(self, folder: Path, url: str, requests: list[str]) -> None:
        self.folder, self.url, self.requests = folder, url, requests
        checkout = folder / "check out"
        needs = ("Provides-Extra: predict", 'Requires-Dist: onnxruntime; extra == "predict"')
        write_wheel(checkout, "hetertrain", "1", "Provides-Extra: can", *needs)
        (checkout / "pyproject.toml").write_text(PYPROJECT)
        (checkout / "backend.py").write_text(BACKEND)
        (checkout / "constraints.txt").write_text("onnxruntime==1\ntorch==2.13.0\n")
        (checkout / "script").mkdir()
        for name in ("script/torch-index", "script/python", ".python-version"):
            shutil.copy(ROOT / name, checkout / name)
        self._script = shutil.copy(ROOT / "script/install-vehicle", checkout / "script")
        for version in ("1", "2"):
            write_wheel(folder / "pypi/onnxruntime", "onnxruntime", version)
        write_wheel(folder / "pypi/torch", "torch", "2.13.0", "Requires-Dist: cuda")
        write_wheel(folder / "pypi/cuda", "cuda", "13")
        write_wheel(folder / "cpu/torch", "torch", "2.13.0+cpu")
        venv.create(folder / "env", symlinks=True)
        (self.site,) = folder.glob("env/lib/*/site-packages")
        (self.site / "pip").symlink_to(Path(pip.__file__).parent)  # Installing it takes seconds.

    def install(self, *arguments: str, index: str = "cpu") -> subprocess.CompletedProcess[str]:
        environment = {
            "PATH": os.environ["PATH"],
            "PIP_CONFIG_FILE": os.devnull,
            "PIP_INDEX_URL": f"{self.url}/pypi",
            "TORCH_INDEX": f"{self.url}/{index}",
        }
        return subprocess.run(
            [self._script, *arguments, "env"],
            cwd=self.folder,
            env=environment,
            capture_output=True,
            text=True,
            timeout=WAIT_SECONDS,
            check=False,
        )

    @property
    def installed(self) -> set[str]:
        return {path.stem for path in self.site.glob("*.dist-info")}


@pytest.fixture
def board(tmp_path: Path) -> Iterator[Board]:
    requests: list[str] = []

    class Handler(SimpleHTTPRequestHandler):
        def log_message(self, *_: object) -> None:
            requests.append(self.path)

    with ThreadingHTTPServer(("127.0.0.1", 0), partial(Handler, directory=tmp_path)) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield Board(tmp_path, f"http://127.0.0.1:{server.server_port}", requests)
        finally:
            server.shutdown()


def test_a_vehicle_that_trains_gets_the_build_for_cpus(board: Board) -> None:
    done = board.install()
    assert done.returncode == 0, done.stderr
    assert board.installed == {"hetertrain-1", "onnxruntime-1", "torch-2.13.0+cpu"}


def test_without_that_build_it_fails_with_the_reason_before_any_download(board: Board) -> None:
    done = board.install(index="missing")
    assert done.returncode == 1
    assert "missing does not answer" in done.stderr
    assert "set TORCH_INDEX" in done.stderr
    assert "/pypi/torch/" in board.requests
    assert not [path for path in board.requests if path.endswith(".whl")]
    assert not board.installed


@pytest.mark.parametrize(
    ("arguments", "own"), [(["--predict-only"], ""), ([], "2.10.0a0+nv")], ids=["none", "vendor's"]
)
def test_no_torch_is_sought_to_predict_or_in_place_of_the_owners(
    board: Board, arguments: list[str], own: str
) -> None:
    if own:
        shutil.unpack_archive(write_wheel(board.folder, "torch", own), board.site, "zip")
    before = board.installed
    done = board.install(*arguments)
    assert done.returncode == 0, done.stderr
    assert board.installed == before | {"hetertrain-1", "onnxruntime-1"}
    assert not [path for path in board.requests if "torch" in path]


def test_a_torch_that_is_too_old_to_train_is_kept_only_to_predict(board: Board) -> None:
    shutil.unpack_archive(write_wheel(board.folder, "torch", "2.9.1"), board.site, "zip")
    assert (board.install().returncode, board.installed) == (1, {"torch-2.9.1"})
    assert board.install("--predict-only").returncode == 0


@pytest.mark.parametrize("arguments", [["--predict"], ["--extras", "can,vehicle"], ["another"]])
def test_wrong_arguments_install_nothing(board: Board, arguments: list[str]) -> None:
    done = board.install(*arguments)
    assert (done.returncode, "--extras" in done.stderr, board.requests) == (1, True, [])


@pytest.mark.parametrize(
    ("code", "added"),
    [
        ("get_available_providers = lambda: ['CUDAExecutionProvider']", set()),
        ("raise ImportError('libcudnn.so.9')", set()),
        ("get_available_providers = lambda: ['CPUExecutionProvider']", {"onnxruntime-1"}),
    ],
    ids=["GPU", "without its libraries", "CPU"],
)
def test_only_a_runtime_for_cpus_is_replaced(board: Board, code: str, added: set[str]) -> None:
    (board.site / "onnxruntime.py").write_text(code)
    done = board.install("--predict-only")
    assert done.returncode == 0, done.stderr
    assert board.installed == {"hetertrain-1"} | added


def test_an_environment_of_another_python_is_left_as_it_is(board: Board) -> None:
    (board.folder / "check out/.python-version").write_text("3.99\n")
    done = board.install()
    assert (done.returncode, board.installed, board.requests) == (1, set(), [])
    assert "needs Python 3.99, and env has another version" in done.stderr
