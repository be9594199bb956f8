"""docs/how-to/application.md as it stands, and examples/cpp."""

import json
import re
import shutil
from contextlib import ExitStack

import onnx
import pytest

from hetertrain import release
from tests.support.paths import ROOT
from tests.support.processes import quickstart
from tests.support.processes.page import Page
from tests.support.processes.terminal import Terminal, ask_until
from tests.support.programs import install
from tests.support.waiting import wait_until


@pytest.mark.slow
@pytest.mark.broker
@pytest.mark.timeout(1500)
def test_a_cpp_application_passes_an_int8_release_and_rolls_back_a_bad_one(tmp_path):
    runtime = install("ONNX Runtime for C++", "script/onnxruntime-cpp")
    _, cloud, login, _, claim, *_ = quickstart.COMMANDS
    build, make, create, enrol, first, app, *later = Page("how-to/application.md").commands
    change, small, show_small, bad, show_bad, misreport, doctor = later
    shutil.copytree(ROOT / "examples" / "cpp", tmp_path, dirs_exist_ok=True)
    folder = tmp_path / "car/state/car/releases/style"

    def loaded(link):
        return re.findall(rf"{link} is release (\d+)", (tmp_path / "app.log").read_text())

    def ended(name):
        def shown():
            return json.loads(terminal.run(f"hetertrain release show {name} --json"))

        ask_until(lambda: shown()["state"] != "rolling_out", f"the end of {name}'s rollout")
        return shown()

    def unused():
        return json.loads((folder / "state.json").read_text())["unused"].keys() - {"outdated"}

    with ExitStack() as ends:
        terminal = Terminal(tmp_path, ends)
        terminal.environment["ORT"] = runtime
        terminal.run(f"{build} -Wall -Wextra")
        terminal.run(make)
        terminal.start(cloud, "cloud", "console_ready")
        terminal.run(login)
        terminal.run(claim)
        terminal.check(create, "--skip-export")  # The releases export both tasks.
        terminal.start(enrol, "car", "enrolled as")
        terminal.check(first)
        terminal.start(app, "app", app.shown[0])
        assert ended("style-1")["state"] == "complete"

        terminal.check(change, "--skip-export")
        terminal.check(small)
        canary = ended("style-2")["canary"]
        assert (canary["num_unpaired"], canary["ratio"]) == (0, pytest.approx(1, abs=0.05))
        terminal.repeat(show_small)
        graph = onnx.load(release("style", folder=folder.parent).path / "model.onnx").graph
        assert "MatMulInteger" in {node.op_type for node in graph.node}

        terminal.check(bad)
        assert ended("style-3")["state"] == "taken_back"
        terminal.repeat(show_bad)
        wait_until(lambda: loaded("current") == ["1", "2", "3", "2"], "the application's rollback")
        assert loaded("shadow")[:2] == ["1", "2"]

        (declared,) = json.loads((folder / "interfaces.json").read_text())
        stated = release("style", folder=folder.parent).manifest["interface"]
        assert (declared["signals"], declared["classes"]) == (stated["signals"], stated["classes"])
        assert not unused()
        terminal.run(misreport)
        wait_until(unused, "the agent's count of the line")
        terminal.check(doctor)
