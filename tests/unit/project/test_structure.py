"""The house rules that a machine can check."""

import json
import re
import subprocess
import sys
import tomllib
from functools import cache
from pathlib import Path

import pytest

from hetertrain_cloud.control.jobs.jobs import JobSpecification
from hetertrain_cloud.control.settings import CloudSettings
from hetertrain_edge.shard.settings import ShardSettings
from hetertrain_vehicle.settings import VehicleSettings
from tests.support.paths import ROOT
from tests.support.plugins.marks import SLOW_FILE

PAGES = [*ROOT.glob("*.md"), *sorted((ROOT / "docs").rglob("*.md"))]
SOURCES = sorted(ROOT.glob("*/hetertrain*/**/*.py"))
FOLDERS = [path for path in ROOT.iterdir() if path.is_dir() and not path.name.startswith(".")]


def test_imports_keep_their_direction_and_the_core_does_no_io() -> None:
    lint = Path(sys.executable).with_name("lint-imports")
    done = subprocess.run([lint], cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout


def test_only_one_file_touches_the_mqtt_client() -> None:
    users = [path.relative_to(ROOT).as_posix() for path in SOURCES if "paho" in _imports(path)]
    assert users == ["shared/hetertrain_core/transport/mqtt.py"]


def test_nothing_that_travels_or_is_kept_is_pickled() -> None:
    users = [path.name for path in SOURCES if "pickle" in _imports(path)]
    assert users == []


def test_an_agent_loads_large_libraries_only_when_it_uses_them(tmp_path: Path) -> None:
    (settings := tmp_path / "settings.toml").write_text("# Köln", encoding="utf-8")
    code = (
        "import pathlib, sys, hetertrain_vehicle.cli, hetertrain_vehicle.agent\n"
        "assert 'cryptography' not in sys.modules\n"
        "import hetertrain_core.identity.enrolment\n"
        "assert 'httpx2' not in sys.modules\n"
        "hetertrain_core.base.config.read_text(pathlib.Path(sys.argv[1]), 'the settings')\n"
        "assert not {'charset_normalizer', 'humanize', 'psutil'} & sys.modules.keys()\n"
    )
    subprocess.run([sys.executable, "-c", code, settings], check=True, timeout=300)


def test_a_command_that_reads_loads_no_cryptography() -> None:
    code = (
        "import sys, hetertrain._cli, hetertrain_core.identity.control\n"
        "hetertrain._cli.main(['--help'])\n"
        "assert 'cryptography' not in sys.modules"
    )
    subprocess.run([sys.executable, "-c", code], check=True, timeout=300)


def test_an_agent_and_a_gateway_never_import_torch() -> None:
    code = (
        "import sys, hetertrain_vehicle.cli, hetertrain_vehicle.agent, "
        "hetertrain_vehicle.trainer.process.trainer_process, "
        "hetertrain_edge.service; sys.exit('torch' in sys.modules)"
    )
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0


def _imports(path: Path) -> set[str]:
    words = (line.split() for line in path.read_text(encoding="utf-8").splitlines())
    return {w[1].split(".")[0] for w in words if len(w) > 1 and w[0] in ("import", "from")}


def test_every_test_that_a_promise_names_exists() -> None:
    text = (ROOT / "docs/reference/reliability.md").read_text(encoding="utf-8")
    named = set(re.findall(r"`(test_\w+)`", text))
    sources = "\n".join(
        path.read_text(encoding="utf-8") for path in ROOT.glob("tests/**/test_*.py")
    )
    defined = set(re.findall(r"^def (test_\w+)", sources, re.MULTILINE))

    assert len(named) > 20
    assert named <= defined


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.relative_to(ROOT).as_posix())
def test_every_file_and_heading_that_a_page_names_exists(page: Path) -> None:
    text = page.read_text(encoding="utf-8")
    for target in re.findall(r"\]\((?!https?:)([^)]+)\)", text):
        name, _, heading = target.partition("#")
        file = page.parent / name if name else page
        assert file.exists(), target
        assert not heading or heading in _headings(file), target
    listed = re.findall(r"as\s`(\S+)`:\n\n```python", text)  # The reader saves these.
    for name in set(re.findall(r"`([\w./-]+\.py)`", text)).difference(listed):
        assert (ROOT / name).exists() or any(m.endswith(f"/{name}") for m in _modules()), name


def test_documented_settings_are_valid() -> None:
    pages = "\n".join(page.read_text(encoding="utf-8") for page in PAGES)
    for block in re.findall(r"```toml\n(.*?)```", pages, re.DOTALL):
        table = tomllib.loads(block)
        if "vehicle" in table:
            VehicleSettings(node="car-1", job="fleet", **table["vehicle"])
        elif "cloud" in table:
            CloudSettings(**table["cloud"])
        elif "cell" in table:
            ShardSettings(**table["cell"])
        else:
            # What `job create --task` adds to a file.
            added = {"task": "a:Task", "evaluate_on_nodes": "privacy" not in table}
            JobSpecification.model_validate_json(json.dumps(added | table))


@cache
def _modules() -> list[str]:
    return [path.as_posix() for folder in FOLDERS for path in folder.rglob("*.py")]


def _headings(page: Path) -> set[str]:
    """Return the anchors that GitHub gives a page's headings."""
    found = re.findall(r"^#+ (.+)$", page.read_text(encoding="utf-8"), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in found}


def test_every_promise_has_a_test_that_is_not_slow() -> None:
    slow: set[str] = set()
    for path in ROOT.glob("tests/**/test_*.py"):
        source = path.read_text(encoding="utf-8")
        is_slow = SLOW_FILE.search(source)
        mark = r"" if is_slow else r"^@pytest\.mark\.slow\n(?:.+\n)*?"
        slow |= set(re.findall(mark + r"^def (test_\w+)", source, re.MULTILINE))
    text = (ROOT / "docs/reference/reliability.md").read_text(encoding="utf-8")
    rows = [set(re.findall(r"`(test_\w+)`", row)) for row in text.splitlines() if row[:1] == "|"]

    assert slow
    assert [row for row in rows if row and row <= slow] == []


def test_no_test_of_real_processes_has_a_deadline_too_short_for_a_busy_machine() -> None:
    """They all wait with ``WAIT_SECONDS``."""
    folders = ("integration", "browser", "support/processes", "support/servers")
    paths = [path for folder in folders for path in (ROOT / "tests" / folder).rglob("*.py")]
    sources = "\n".join(path.read_text(encoding="utf-8") for path in paths)
    assert re.findall(r".*(?:timeout=|\.wait\(|\.join\()[1-9].*", sources) == []


def test_no_test_uses_a_loop_of_paho_that_fails_in_a_worker_with_many_open_files() -> None:
    """They use ``turn_loop`` or ``StepwiseClient``."""
    loops = re.compile(r"\.loop[()]|\.loop_(start|forever)|paho\.mqtt\.(publish|subscribe)\b")
    paths = (ROOT / "tests").rglob("*.py")
    assert [path.name for path in paths if loops.search(path.read_text(encoding="utf-8"))] == []


def test_tests_share_code_through_their_support_package_only() -> None:
    imported = re.compile(r"^ *from (tests\S*\.test_\w+) import", re.MULTILINE)
    found = {
        f"{path.name}: {name}"
        for path in (ROOT / "tests").rglob("*.py")
        for name in imported.findall(path.read_text(encoding="utf-8"))
        if not name.endswith(f".{path.stem}")  # a program that the test itself starts
    }
    assert found == set()
