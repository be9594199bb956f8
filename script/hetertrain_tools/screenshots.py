"""Pictures of the console for its documentation: ``script/screenshots``.

Two cars go through the retraining tutorial with ``examples/battery``, and Chromium looks at the
console as an admin would. The README's picture is of ``demo --console``. Pictures have few colours,
so that the repository stays small.
"""

from __future__ import annotations

import io
import os
import secrets
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import IO, Any

from PIL import Image
from playwright.sync_api import Browser

from hetertrain_bench.browser import chromium
from hetertrain_cloud.console.view import THEME_COOKIE
from hetertrain_core.base.errors import HetertrainError
from hetertrain_core.storage.outputs import check_file
from hetertrain_lab.cli import VEHICLES_WITH_CONSOLE
from hetertrain_lab.demo.console_demo import free_port, is_open, running_console
from hetertrain_lab.demo.run import DemoSettings

EXAMPLE = Path("examples/battery")
CARS = ("car-1", "car-2")
SIZE, TALL = (1360, 900), (1360, 1110)
WAIT_SECONDS, POLL_SECONDS = 600.0, 2.0
SETTLE_MS = 1500
"""Charts are drawn by then."""
CANARY_SECONDS = 1800.0
"""The demo's canary period lasts twice as long."""
COLOURS = 256
CRUMBS_PIXELS = 50
RELEASED_MAE = 1.5
"""The release comes before the job has converged, so that the best version is a later one."""


class Camera:
    """A page that looks at one console."""

    def __init__(self, browser: Browser, url: str) -> None:
        self.url = url
        self.page = browser.new_context(
            base_url=self.url,
            viewport={"width": SIZE[0], "height": SIZE[1]},
            ignore_https_errors=True,
        ).new_page()
        self.page.set_default_timeout(1000 * WAIT_SECONDS)

    def ask(self, path: str, body: object = None) -> Any:
        """Read from the API, or post a body to it."""
        method = "GET" if body is None else "POST"
        return self.page.request.fetch(f"/api/v1{path}", method=method, data=body).json()

    def open(self, path: str, theme: str = "light") -> None:
        """Open a page of the console, and wait until it is built."""
        self.page.context.add_cookies([{"name": THEME_COOKIE, "value": theme, "url": self.url}])
        self.page.goto(f"/console{path}")
        self.page.get_by_role("heading", level=1).wait_for()
        self.page.locator(".loading").wait_for(state="detached")

    def scroll_to_heading(self) -> None:
        """Scroll the breadcrumbs away, so that a chart at the bottom is seen whole."""
        self.page.evaluate(f"scrollTo(0, {CRUMBS_PIXELS})")

    def keep(self, path: Path) -> None:
        """Write what is seen, in few colours."""
        check_file(path, _is_screenshot)
        self.page.wait_for_timeout(SETTLE_MS)
        picture = Image.open(io.BytesIO(self.page.screenshot(animations="disabled")))
        few = picture.convert("RGB").quantize(COLOURS, kmeans=2, dither=Image.Dither.NONE)
        few.save(path, optimize=True)


class Studio(Camera):
    """A cloud with its cars in a copy of the example, and a page that looks at their console."""

    def __init__(self, folder: Path, browser: Browser, ends: ExitStack) -> None:
        """``ends`` stops the programs."""
        self.folder, self._ends, self._port = folder, ends, free_port()
        super().__init__(browser, f"https://localhost:{self._port}")
        self._environment = os.environ | {
            "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
            "XDG_CONFIG_HOME": str(folder / "operator"),
            "HETERTRAIN_CLOUD_LISTEN_PORT": str(self._port),
            "HETERTRAIN_CLOUD_BROKER_PORT": str(free_port()),
        }

    def start(self, command: str, output: IO[bytes] | None = None) -> subprocess.Popen[bytes]:
        """Start a program in the example's folder."""
        process = subprocess.Popen(  # noqa: S603  # our own commands
            shlex.split(command), cwd=self.folder, env=self._environment, stdout=output
        )
        self._ends.callback(process.wait, WAIT_SECONDS)
        self._ends.callback(process.terminate)
        return process

    def run(self, arguments: str, output: IO[bytes] | None = None) -> None:
        """Run a command of ours to its end."""
        if self.start(f"hetertrain {arguments}", output).wait(WAIT_SECONDS):
            raise HetertrainError(f"hetertrain {arguments} failed")

    def train(self) -> None:
        """Start the cloud, the job and the cars."""
        shutil.copytree(EXAMPLE, self.folder, dirs_exist_ok=True)
        self.start("hetertrain cloud")
        wait_for(lambda: is_open(self._port), "the cloud")
        (self.folder / "password").write_text(password := secrets.token_urlsafe(12))
        login = "--name admin --cloud-state state --as-publisher --password-file password"
        self.run(f"login --url {self.url} {login}")
        self.ask("/sessions", {"name": "admin", "password": password})
        self.run("job create battery job.toml --task task.py --skip-export --start")
        with (self.folder / "claim").open("wb") as claim:
            self.run(f"enrolment-token create --uses {len(CARS)}", claim)
        self.start(f"python drive.py {' '.join(CARS)}")
        for car in CARS:
            self.run(
                f"vehicle enroll --url {self.url} --token-file claim --node {car} --directory {car}"
            )
        for car in CARS:
            self.start(
                f"hetertrain vehicle --config {car}/hetertrain.toml --signals file:{car}.json "
                "--record-signals 'Battery.*' --record-days 400 --step-seconds-min 0.5"
            )
            self.start(f"python app.py {car}/hetertrain.toml")

    def release(self) -> None:
        """Release an early version, and wait until its rule holds in production."""

        def is_good() -> bool:
            best = self.ask("/jobs/battery")["best_metrics"]
            return bool(best and best["mae"] < RELEASED_MAE)

        wait_for(is_good, "a trained model")
        self.run("release create battery --watch 'mae <= 2.5 for 10s' --reports 5")
        self.await_field("holds")

    def await_field(self, state: str) -> None:
        """Wait until the release has a state in production."""
        wait_for(lambda: self.ask("/releases/battery-1")["field"]["state"] == state, state)

    def take_summer(self, directory: Path) -> None:
        """Take the pictures of a fleet that is well."""
        self.open("/jobs/battery")
        self.page.get_by_label("Over", exact=True).select_option("version")
        self.scroll_to_heading()
        self.keep(directory / "job.png")
        for name, path in (("node", "/nodes/car-1"), ("users", "/users")):
            self.open(path)
            self.keep(directory / f"{name}.png")
        self.open("/new-job")
        self.page.get_by_label("Name of the job").fill("battery-b")
        self.page.get_by_label("Job to copy").select_option("battery")
        self.page.locator("details[open]").first.wait_for()
        self.keep(directory / "new-job.png")

    def take_winter(self, directory: Path) -> None:
        """Let the release degrade, and take the pictures of that."""
        (self.folder / "winter").touch()
        self.await_field("decayed")
        self.open("/", "dark")
        self.keep(directory / "overview-dark.png")
        self.open("/releases/battery-1")
        self.scroll_to_heading()
        self.keep(directory / "release.png")


def wait_for(condition: Callable[[], bool], what: str, seconds: float = WAIT_SECONDS) -> None:
    """Wait for a condition, asking seldom enough for the API's rate limit."""
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            raise HetertrainError(f"timed out waiting for: {what}")
        time.sleep(POLL_SECONDS)


def take_demo(browser: Browser, folder: Path, directory: Path) -> None:
    """Take the picture of the demo's rollout, once each canary vehicle has a clear result."""
    with running_console(
        DemoSettings(num_vehicles=VEHICLES_WITH_CONSOLE, directory=folder)
    ) as demo:
        for _ in demo.releases:
            time.sleep(POLL_SECONDS)
        camera = Camera(browser, demo.url)
        camera.ask("/sessions", {"name": demo.name, "password": demo.password})

        def is_clear() -> bool:
            canary = camera.ask("/releases/driving-3").get("canary")
            return bool(canary) and canary["num_lower"] == canary["vehicles"] > 1

        wait_for(is_clear, "a clear result in each canary vehicle", CANARY_SECONDS)
        if (state := camera.ask("/releases/driving-3").get("state")) != "rolling_out":
            raise HetertrainError(f"the demo has no running canary: {state}")
        camera.page.set_viewport_size({"width": TALL[0], "height": TALL[1]})
        camera.open("/releases/driving-3")
        camera.keep(directory / "rollout.png")


def take_all(directory: Path) -> None:
    """Take all pictures into a folder; the working directory must be the repository's.

    Raises:
        HetertrainError: there is no Chromium, or a step failed.
    """
    directory.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory() as folder, chromium() as browser, ExitStack() as ends:
        studio = Studio(Path(folder), browser, ends)
        studio.train()
        studio.release()
        studio.take_summer(directory)
        studio.take_winter(directory)
        ends.close()
        take_demo(browser, Path(folder) / "demo", directory)


def _is_screenshot(path: Path) -> bool:
    with Image.open(path) as picture:
        return picture.mode == "P" and picture.size in (SIZE, TALL)


if __name__ == "__main__":
    take_all(Path(sys.argv[1]))
