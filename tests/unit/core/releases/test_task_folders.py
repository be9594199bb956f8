"""A folder with task.py is a package, and a package names the libraries that it needs."""

import sys

import pytest

from hetertrain._task import find_task
from hetertrain_core.releases.packages.packages import archive, files_of, locate, unpack_archive
from hetertrain_core.releases.packages.task_imports import needed_libraries

TASK = """
import hetertrain
class Mine(hetertrain.Task):
    train_batches = examples = loss = optimizer = evaluate = None
    def model(self, node):
        pass
"""


@pytest.fixture
def imports(monkeypatch):
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.delitem(sys.modules, "task", raising=False)
    yield
    for name in [n for n in sys.modules if n.partition(".")[0] in ("task", "seeing", "lenses")]:
        del sys.modules[name]


@pytest.mark.usefixtures("imports")
@pytest.mark.parametrize("is_packed", [False, True])
@pytest.mark.parametrize("suffix", ["", ":Mine"])
@pytest.mark.parametrize(
    ("name", "line", "other", "module"),
    [
        ("my-task.v2", "import lenses", "lenses.py", "task"),
        ("json", "from json import loads; PACKAGE_FILES = ['w.bin']", "w.bin", "task"),
        ("seeing", "from . import lenses", "lenses.py", "seeing.task"),
        ("seeing", "import seeing.lenses", "lenses.py", "seeing.task"),
        ("seeing", "", "__init__.py", "seeing.task"),
    ],
)
def test_a_folder_with_a_task_file_is_a_package(
    tmp_path, *, name, line, other, module, suffix, is_packed
):
    (folder := tmp_path / name).mkdir()
    (folder / "task.py").write_text(line + TASK)
    (folder / other).touch()
    reference = f"{folder}{suffix}"
    if is_packed:
        source, *names = locate(reference)
        unpack_archive(archive(source), tmp_path / "code")
        assert list((tmp_path / "code").rglob(other))
        sys.path.insert(0, str(tmp_path / "code"))
        reference = ":".join(names)
    assert find_task(reference).__module__ == module


@pytest.mark.parametrize(
    ("text", "needed"),
    [
        ("import os, torch, rich.table" + TASK, ("rich",)),
        ("import lenses" + TASK, ("msgpack",)),
        ("from . import lenses" + TASK, ("msgpack",)),
        (TASK + "        from rich import table", ("rich",)),
        (TASK + "        if node: return\n        import rich", ()),
        (TASK + "    def export(self): import rich", ()),
        ("try: import rich, lenses\nexcept ImportError: pass" + TASK, ()),
        (TASK + "if __name__ == '__main__': import rich", ()),
    ],
)
def test_only_libraries_that_training_certainly_imports_are_needed(tmp_path, text, needed):
    (tmp_path / "task.py").write_text(text)
    (tmp_path / "lenses.py").write_text("import msgpack")
    (tmp_path / "plot.py").write_text("import pytest")
    source, *names = locate(str(tmp_path))
    assert needed_libraries(files_of(source), *names) == needed
