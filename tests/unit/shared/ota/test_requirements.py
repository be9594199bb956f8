"""A task's requirements and bundles are read as people write them, and checked on each machine."""

import platform

import pytest

from hetertrain.bundles import import_path, own_bundle
from hetertrain.errors import TaskError
from hetertrain.ota.libraries import unmet
from hetertrain.ota.package_outline import Libraries
from hetertrain.ota.requirements import declared_libraries
from hetertrain_lab.trial.rehearsal import library_warnings

FOREIGN, MACHINE = "bundle-linux-s390x", platform.machine()
EXTRAS = """Provides-Extra: all
Provides-Extra: video
Requires-Dist: kit[video,all]; extra == "all"
Requires-Dist: lens>=2; extra == "video"
"""
WRITTEN = """# Größe \\
--extra-index-url https://example.invalid/simple
Kit >= 0.5  # why
numpy>=1 \\
    --hash=sha256:00 \\
    --hash=sha256:11

-r "more of them.txt"
rich @ https://me:secret@example.invalid/rich.zip
-e git+https://example.invalid/x.git@1#egg=msgpack&subdirectory=x
./my-wheels/pytest-9.0-py3-none-any.whl
absent; sys_platform == "win32"
"""


def install(folder, name, version="2", tag="py3-none-any", more=""):
    (info := folder / f"{name}-{version}.dist-info").mkdir(parents=True)
    (info / "METADATA").write_text(f"Name: {name}\nVersion: {version}\n{more}")
    (info / "WHEEL").write_text(f"Tag: {tag}\n")
    (info / "REQUESTED").touch()


@pytest.fixture
def task(tmp_path, monkeypatch):
    install(tmp_path / "site", "kit", "0.7.0.dev0", more=EXTRAS)
    install(tmp_path / "site", "flame", "2.13.0+cpu")
    monkeypatch.syspath_prepend(tmp_path / "site")
    (tmp_path / "task.py").touch()
    return tmp_path


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("newline", ["\n", "\r\n"])
def test_a_file_is_read_as_people_write_it(task, encoding, newline):
    (task / "requirements.txt").write_text(WRITTEN, encoding, newline=newline)
    (task / "more of them.txt").write_text("flame\n-rrequirements.txt")
    found = declared_libraries(task)
    assert found == declared_libraries(task / "task.py")
    assert " ".join(found.requirements) == (
        'Kit>=0.5 numpy>=1 flame rich msgpack pytest absent; sys_platform == "win32"'
    )


@pytest.mark.parametrize(
    ("line", "text"),
    [
        ("flame==2.13.0\nflame==2.13.0+cpu\nkit>=0.7\nkit==0.7.0.dev0", ""),
        ("flame==999.0", "flame==999.0 is missing (found 2.13.0+cpu)"),
        ("kit>=0.7.0rc1", "found 0.7.0.dev0"),
        ("kit[All]", "lens>=2 is missing"),
        ("kit[sound]", "no such extra"),
        ("kit=1", "'kit=1', which is not a requirement"),
        ("-e .", "NAME @ URL"),
        ("git+https://me:secret@example.invalid/x", "https://example.invalid/x"),
        ("-r absent.txt", "cannot read the requirements"),
    ],
)
def test_a_requirement_is_met_or_named(task, line, text):
    (task / "requirements.txt").write_text(line)
    assert [text in each for each in library_warnings(str(task))] == [True] * bool(text)


@pytest.mark.parametrize("folder", ["", own_bundle()])
def test_a_bundle_meets_a_requirement_and_hides_the_installed_copy(task, folder):
    (task / "requirements.txt").write_text("kit[video]\nflame<2")
    install(task / folder, "lens")
    install(task / folder, "flame", "1")
    assert len(declared_libraries(task).bundled) == 2
    assert str(task / folder) in import_path(task)


@pytest.mark.parametrize(
    ("folder", "tag"),
    [
        ("", "cp311-abi3-manylinux_2_28_s390x"),
        ("", f"cp38-cp38-manylinux_2_17_{MACHINE}"),
        (own_bundle(), f"cp311-abi3-manylinux_2_999_{MACHINE}"),
        (FOREIGN, f"cp311-abi3-manylinux_2_17_{MACHINE}"),
    ],
)
def test_a_bundle_for_another_machine_is_refused_by_name(task, folder, tag):
    install(task / folder, "lens", tag=tag)
    with pytest.raises(TaskError, match=f"lens .* for {tag}"):
        declared_libraries(task)


def test_other_architectures_need_their_own_copy_of_a_bundled_library(task):
    install(task / FOREIGN, "flame", tag="cp311-abi3-manylinux_2_28_s390x")
    assert declared_libraries(task).requirements == ("flame",)
    assert import_path(task) == [str(task)]
    install(task / FOREIGN, "lens")
    with pytest.raises(TaskError, match=f"lens is missing .only in {FOREIGN}"):
        declared_libraries(task)


@pytest.mark.parametrize("line", ["../x", "x;" + "(" * 5000], ids=["path", "deep"])
def test_a_malformed_outline_counts_as_not_met(line):
    assert "cannot be checked" in unmet(Libraries(requirements=(line,)))[0]
