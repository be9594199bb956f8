"""A task's archive has the code that it needs, and nothing else that lies beside it."""

from __future__ import annotations

import io
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from hetertrain_core.base.errors import TaskError
from hetertrain_core.releases.packages.packages import archive, locate, unpack_archive


def write(folder: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text, encoding="utf-8")


def packed(reference: Path | str) -> set[str]:
    return set(zipfile.ZipFile(io.BytesIO(archive(locate(str(reference))[0]))).namelist())


def test_installed_code_is_packed_without_other_libraries(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    site = tmp_path / ".venv" / "site-packages"
    write(site, {"fitting/__init__.py": "", "fitting/.env": "", "single.py": "import fitting"})
    monkeypatch.syspath_prepend(site)
    assert packed("fitting:Line") == {"fitting/__init__.py"}
    assert packed("single:Line") == {"single.py"}


@pytest.mark.slow
def test_a_file_is_packed_with_exactly_what_it_imports(tmp_path: Path) -> None:
    needed = {
        "task.py": "import helper, secrets\nif __name__ == '__main__':\n    import credentials",
        "helper.py": "\ufeffimport task\nfrom nets import *\ndef load():\n    import data.reader",
        "nets/__init__.py": "from .deep import block\n__all__ = ['starred']",
        "nets/starred.py": "import importlib\nimportlib.import_module('plugin')",
        "nets/deep/block.py": "from .. import layers",
        "nets/layers.py": "",
        "data/reader.py": "",
        "plugin.py": "",
    }
    others = ("credentials.py", "secrets.py", ".env", "nets/old.py", "nets/a.key", "data/a.csv")
    write(tmp_path, needed | dict.fromkeys(others, ""))
    assert packed(tmp_path / "task.py") == set(needed)
    unpack_archive(archive(tmp_path / "task.py"), tmp_path / "vehicle")
    command = [sys.executable, "-c", "import task; task.helper.load()"]
    subprocess.run(command, cwd=tmp_path / "vehicle", check=True)


def test_an_installed_package_with_data_is_not_hidden_by_its_source(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write(tmp_path, {"task.py": "import frozen", "frozen/__init__.py": "", "frozen/weights.pt": ""})
    write(tmp_path, {"site/frozen-1.dist-info/METADATA": "Name: frozen"})
    monkeypatch.syspath_prepend(tmp_path / "site")
    assert packed(tmp_path / "task.py") == {"task.py"}


def test_an_import_through_a_linked_folder_is_refused(tmp_path: Path) -> None:
    write(tmp_path, {"code/task.py": "import nets", "elsewhere/__init__.py": ""})
    (tmp_path / "code" / "nets").symlink_to(tmp_path / "elsewhere")
    with pytest.raises(TaskError, match="nets is a link"):
        archive(tmp_path / "code" / "task.py")


def test_a_neighbour_with_a_syntax_error_is_named(tmp_path: Path) -> None:
    write(tmp_path, {"task.py": "import helper", "helper.py": "def"})
    with pytest.raises(TaskError, match=r"helper\.py, line 1"):
        archive(tmp_path / "task.py")


@pytest.mark.parametrize("files", [{}, {".hidden.py": ""}, {"rows.csv": "1"}])
def test_a_folder_without_code_is_refused(tmp_path: Path, files: dict[str, str]) -> None:
    write(tmp_path, files)
    with pytest.raises(TaskError, match="no Python code"):
        archive(tmp_path)
