"""A task's requirements and bundles are read as people write them, and checked on each machine."""

import platform
from dataclasses import replace
from importlib import metadata

import pytest
from packaging.utils import canonicalize_name

from hetertrain_cloud.operator.jobs.requirements import declared_libraries
from hetertrain_core.base.bundles import import_path, own_bundle
from hetertrain_core.base.errors import TaskError
from hetertrain_core.releases.packages.libraries import unmet
from hetertrain_core.releases.packages.machine import this_machine
from hetertrain_core.releases.packages.package_outline import Distribution, Libraries
from hetertrain_core.releases.packages.packages import files_of
from hetertrain_core.releases.packages.task_imports import export_libraries
from hetertrain_lab.trial.checks.dry_run import library_findings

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
    found, warnings = declared_libraries(task)
    assert not warnings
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
        ("-r absent.txt", "cannot read the requirements"),
    ],
)
def test_a_requirement_is_met_or_named(task, line, text):
    (task / "requirements.txt").write_text(line)
    assert [text in each.text for each in library_findings(str(task))] == [True] * bool(text)


@pytest.mark.parametrize("folder", ["", own_bundle()])
def test_a_bundle_meets_a_requirement_and_hides_the_installed_copy(task, folder):
    (task / "requirements.txt").write_text("kit[video]\nflame<2")
    install(task / folder, "lens")
    install(task / folder, "flame", "1")
    assert len(declared_libraries(task)[0].bundled) == 2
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
    assert declared_libraries(task)[0].requirements == ("flame",)
    assert import_path(task) == [str(task)]
    install(task / FOREIGN, "lens")
    with pytest.raises(TaskError, match=f"lens is missing .only in {FOREIGN}"):
        declared_libraries(task)


@pytest.mark.parametrize("line", ["../x", "x;" + "(" * 5000], ids=["path", "deep"])
def test_a_malformed_outline_counts_as_not_met(line):
    assert "cannot be checked" in unmet(Libraries(requirements=(line,)))[0]


@pytest.mark.parametrize(
    "line",
    [
        "-e .",
        ".[dev]",
        "--editable=x",
        "libs/x",
        "x-1.0.tar.gz",
        "git+https://me:secret@a.invalid/x",
    ],
)
def test_a_line_that_names_nothing_gets_a_warning(task, line):
    (task / "requirements.txt").write_text(f"{line}\nkit")
    found, (warning,) = declared_libraries(task)
    assert found.requirements == ("kit",)
    assert "is not checked" in warning
    assert "secret" not in warning


def test_a_file_beside_a_single_file_task_is_not_enforced(task):
    (task / "requirements.txt").write_text("absent\nconda=1=0")
    found, (warning,) = declared_libraries(task / "task.py")
    assert found == Libraries()
    assert "give the task's folder" in warning


@pytest.mark.parametrize("folder", ["", FOREIGN])
def test_only_the_hidden_files_that_pip_has_bundled_are_packed(task, folder):
    install(task / folder, "lens")
    (libs := task / folder / "lens" / ".libs").mkdir(parents=True)
    (libs / "a.so").touch()
    (libs / ".env").touch()
    (task / folder / "lens-2.dist-info" / "RECORD").write_text("lens/.libs/a.so,,\n\n../../.x,,")
    assert [path.name for name, path in files_of(task).items() if "/." in name] == ["a.so"]


def test_an_inventory_has_the_versions_that_python_finds(task):
    (task / "site" / "Old_Style.egg-info").write_text("Name: Old-Style\nVersion: 3")
    install(task / "site", "rich", "1")
    names = {canonicalize_name(each.name) for each in metadata.distributions()}
    assert this_machine().distributions == {name: metadata.version(name) for name in names}


def test_extras_and_markers_are_checked_for_another_machine(task):
    install(task / "site", "lens")
    lines = 'kit[all]\nx; platform_machine == "s390x" and python_version == "3.9"'
    (task / "requirements.txt").write_text(lines)
    other = replace(
        this_machine(), architecture="s390x", python="3.9.1", distributions={"kit": "1"}
    )
    assert unmet(declared_libraries(task)[0], other) == ("x is missing", "lens>=2 is missing")


@pytest.mark.parametrize("python", ["py3-none", "cp39-abi3", "cp311-cp311", "cp313-cp313"])
def test_a_bundle_gets_the_same_verdict_from_an_inventory(python):
    systems = "linux manylinux2014 manylinux_2_28 manylinux_2_99 musllinux_1_2"
    tags = (f"{python}-{each}_{MACHINE}" for each in systems.split())
    needed = Libraries(bundled=[Distribution(name=t, version="1", tags=[t]) for t in tags])
    assert unmet(needed, this_machine()) == unmet(needed)


def test_the_export_needs_only_what_the_module_and_the_model_import(task):
    (task / FOREIGN).mkdir()
    (task / FOREIGN / "rich.py").touch()
    methods = " def model(self): import msgpack\n def train_batches(self): import pytest"
    (task / "task.py").write_text(f"import rich\nclass A(Task):\n{methods}")
    assert export_libraries(files_of(task), "task", "") == ("msgpack", "rich")


@pytest.mark.parametrize(
    ("line", "build", "reason"),
    [
        ("opencv-python", "opencv_python_headless", None),
        ("OpenCV_Python_Headless>=2", "opencv_contrib_python", None),
        ("onnxruntime>=2", "onnxruntime_gpu", None),
        ("opencv-contrib-python", "opencv_python", "is missing"),
        ("onnxruntime-gpu", "onnxruntime", "is missing"),
        ("opencv-python>=3", "opencv_contrib_python", "is missing (found opencv-contrib-python 2)"),
    ],
)
def test_an_equivalent_build_meets_a_requirement(task, line, build, reason):
    install(task / "site", build)
    needed, wanted = Libraries(requirements=(line,)), (f"{line} {reason}",) if reason else ()
    assert unmet(needed) == unmet(needed, this_machine()) == wanted


def test_an_equivalent_build_counts_in_an_extra_and_in_a_bundle(task):
    (task / "requirements.txt").write_text("hetertrain[predict]\nopencv-python")
    install(task, "opencv_python_headless")
    needed, versions = declared_libraries(task)[0], {"hetertrain": "1"}
    assert unmet(needed, replace(this_machine(), distributions=versions))
    versions["onnxruntime-gpu"] = "1.24.1"
    assert not unmet(needed, replace(this_machine(), distributions=versions))


def test_an_extra_that_a_library_has_dropped_only_gets_a_warning(task):
    (task / "requirements.txt").write_text("flame[all]")
    needed, (warning,) = declared_libraries(task)
    assert "flame[all] adds nothing" in warning
    assert unmet(needed) == unmet(needed, this_machine()) == ()


@pytest.mark.parametrize(
    ("stated", "file", "content", "fitting"),
    [
        ("cp36-cp36m", "liblens.so", b"", ["3.11", "3.12"]),
        ("cp311-cp311", "liblens.so", b"", ["3.11", "3.12"]),
        ("cp39-cp39", "lens.abi3.so", b"PyInit_lens", ["3.11", "3.12"]),
        ("cp312-abi3", "lens.abi3.so", b"PyInit_lens", ["3.12"]),
        ("cp311-cp311", "lens.so", b"PyInit_lens", ["3.11"]),
        ("cp39-cp39", "lens.cpython-312-s390x-linux-gnu.so", b"", ["3.12"]),
        ("cp36-cp36m", "lens.cpython-36m-s390x-linux-gnu.so", b"", []),
    ],
)
def test_a_bundles_extensions_decide_which_python_it_needs(task, stated, file, content, fitting):
    install(task / FOREIGN, "flame", tag=f"{stated}-linux_s390x")
    (task / FOREIGN / file).write_bytes(content)
    (task / FOREIGN / "flame-2.dist-info/RECORD").write_text(f"{file},,")
    needed, other = declared_libraries(task)[0], replace(this_machine(), architecture="s390x")
    assert [v for v in ("3.11", "3.12") if not unmet(needed, replace(other, python=v))] == fitting


@pytest.mark.parametrize(("architecture", "is_refused"), [(MACHINE, False), ("s390x", True)])
def test_only_the_platform_of_a_stale_tag_counts(architecture, is_refused):
    decord = Distribution(name="decord", version="0.6", tags=[f"cp36-cp36m-linux_{architecture}"])
    assert bool(unmet(Libraries(bundled=[decord]))) == is_refused
