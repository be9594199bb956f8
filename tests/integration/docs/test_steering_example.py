"""The steering example goes from generated drives through sandboxed vehicles to an application."""

import re
from contextlib import ExitStack

import pytest

from tests.support.paths import ROOT
from tests.support.processes.page import Page
from tests.support.processes.quickstart import COMMANDS
from tests.support.processes.terminal import Terminal
from tests.support.waiting import wait_until


@pytest.mark.slow
@pytest.mark.broker
def test_the_example_is_released_although_a_video_is_truncated(tmp_path):
    _, cloud, login, _, claim, *_ = COMMANDS
    make, show, create, *enrolments, release, app = Page("../examples/steering/README.md").commands
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    with ExitStack() as ends:
        terminal = Terminal(tmp_path, ends)
        terminal.run(make)
        terminal.check(show)
        video = max((tmp_path / "drives" / "night").glob("*.mkv"))
        video.write_bytes(video.read_bytes()[: video.stat().st_size * 3 // 4])
        terminal.start(cloud, "cloud", "console_ready")
        # The release checks the export.
        for line in (login, claim, create.replace("--start", "--skip-export")):
            terminal.run(line)
        for line, car in zip(enrolments, ("town", "night", "motorway"), strict=True):
            terminal.start(line, car, "enrolled as")
        terminal.run("hetertrain job start steering")
        terminal.run(release)
        wait_until(lambda: any(tmp_path.glob("town/**/steering/current")), "the release")

        # Always steering straight is about 29 degrees off in town.
        assert float(re.search(r"Mean error: (\S+)", terminal.check(app))[1]) < 15
        assert "unfinished or truncated" in (tmp_path / "night.log").read_text()
