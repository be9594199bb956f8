"""A simulated vehicle: the agent's release code, a link, and a program that uses the model."""

import json
import math
from collections import Counter, deque
from collections.abc import Callable
from pathlib import Path
from random import Random

from hetertrain._inference.released import CURRENT, FOLDER, Released
from hetertrain_core.base.logging import silent_logger
from hetertrain_core.learning.tiers import TIERS
from hetertrain_core.link.uplink.uplink import Uplink
from hetertrain_core.protocol.exchanges.files import FileChunk, FileRequest
from hetertrain_core.protocol.frames import pack, unpack_as
from hetertrain_core.protocol.messages import NodeState, ReleaseState
from hetertrain_core.releases.canary.canary_period import UNDEFINED_MIN
from hetertrain_core.releases.files.downloads import Downloads
from hetertrain_core.releases.fit import FILE
from hetertrain_core.releases.release import SHADOW
from hetertrain_lab.sim.stories.releases.cloud import JOB, ReleaseCloud
from hetertrain_lab.sim.stories.releases.disk import Disk, PowerCut
from hetertrain_vehicle.releases.releases import Releases
from hetertrain_vehicle.settings import VehicleSettings

CHUNK_BYTES = 400
KINDS = ("good", "good", "picky", "picky", "unwatched", "worse", "nan", "inf", "silent", "dying")
"""Of models. A picky one is worse in late vehicles, ``nan`` and ``inf`` answer so only at first,
and a dying one ends the program after two good reports."""


class Car:
    """One vehicle."""

    def __init__(
        self, name: str, cloud: ReleaseCloud, chance: Random, counts: Counter[str]
    ) -> None:
        self.name, self._cloud, self._chance, self._counts = name, cloud, chance, counts
        self._settings = VehicleSettings(
            node=name, state_directory=cloud.folder.parent, fleet_key=cloud.fleet_key
        )
        self.folder = self._settings.directory / FOLDER / JOB
        self.disk = Disk(self._settings.directory, chance, counts)
        self.is_late = bool(cloud.models)
        self.is_on, self.has_link, self.drives = True, True, False
        self.states: tuple[ReleaseState, ...] = ()
        self.flipped: set[str] = set()
        """Releases in which a bit has flipped."""
        self.is_memory_flipped = False
        self.classes: list[tuple[str, ...]] = []
        """Those of the models that its program can run; empty: it declares nothing."""
        self.answers: Counter[str] = Counter()
        self.jobs: deque[tuple[Callable[[], None], Callable[[float], None]]] = deque()
        """What the disk's thread has yet to do."""
        self._agent: tuple[Releases, Downloads] | None = None
        self._told: tuple[bytes, ...] | None = None
        self._will: tuple[ReleaseState, ...] | None = None
        state = NodeState(
            node=name, job=JOB, cell="cloud", tier="t1", role="vehicle", is_online=True
        )
        self._uplink = Uplink(state, TIERS["t1"])
        self._uplink.connected(0.0)

    @property
    def current(self) -> str:
        """The release that the program finds."""
        return self._linked(CURRENT)

    @property
    def shadow(self) -> str:
        """The release that the program may run beside it."""
        return self._linked(SHADOW)

    def _linked(self, name: str) -> str:
        link = self.folder / name
        return link.readlink().name if link.is_symlink() else ""

    def is_whole(self, release: str) -> bool:
        """Tell whether all bytes of a release are as the publisher made them."""
        files = self._cloud.models[release].files
        try:
            return all((self.folder / release / n).read_bytes() == c for n, c in files.items())
        except FileNotFoundError:
            return False

    def update_program(self, classes: list[tuple[str, ...]]) -> None:
        """Install a program that runs only models with one of these lists of classes."""
        self.classes = classes
        (self.folder / FILE).write_text(json.dumps([{"classes": each} for each in classes]))

    def can_run(self, release: str) -> bool:
        """Tell whether the program can run a release."""
        classes = self._cloud.models[release].classes
        return not (classes and self.classes) or classes in self.classes

    def is_bad(self, release: str) -> bool:
        """Tell whether a release breaks its rule in this vehicle."""
        kind = self._cloud.models[release].kind
        return self.is_late if kind == "picky" else kind not in ("good", "unwatched")

    def tick(self, now: float) -> None:
        """Let the program and the agent work, until the power fails."""
        self._use_model()
        try:
            with self.disk.mounted():
                self._serve(now)
        except PowerCut:
            self._counts["power cuts between disk effects"] += 1
            self.switch_off(now)

    def switch_off(self, now: float) -> None:
        """Cut the power without warning."""
        self.is_on, self._agent, self.states = False, None, ()
        self.jobs.clear()
        self.disk.lose_power()
        self.disconnect(now)

    def disconnect(self, now: float) -> None:
        """End the connection: the broker sends the will that it began with."""
        if self._will is not None:
            self._cloud.hear(self.name, self._will, now, is_online=False)
        self._told = self._will = None

    def flip(self) -> None:
        """Flip a bit in any file. The memory has two copies, so it is hit once at most."""
        files = [path for path in self.disk.files() if path.stat().st_size]
        files = [path for path in files if not (self.is_memory_flipped and _is_memory(path))]
        if not files:
            return
        path = self._chance.choice(files)
        content = bytearray(path.read_bytes())
        content[self._chance.randrange(len(content))] ^= 1 << self._chance.randrange(8)
        path.write_bytes(content)
        self.is_memory_flipped |= _is_memory(path)
        self.flipped |= {each.parent.stem for each in files if each.samefile(path)}
        self._counts["flipped bits"] += 1

    def _use_model(self) -> None:
        if not (release := self.current):
            return
        kind, answers = self._cloud.models[release].kind, self.answers[release]
        if not self.can_run(release):
            Released(self.folder / release, 0, release, {}).report(error=math.nan)
            return
        if kind == "silent" or (kind == "dying" and answers):
            return
        error = 0.9 if kind in ("worse", "picky") and self.is_bad(release) else 0.1
        if kind in ("nan", "inf") and (not answers or release in self.flipped):
            error = math.nan if kind == "nan" else -math.inf
        self.answers[release] += 1
        for _ in range(2 if kind == "dying" else 1 if math.isfinite(error) else UNDEFINED_MIN):
            Released(self.folder / release, 0, release, {}).report(error=error)

    def _serve(self, now: float) -> None:
        if self._agent is None:
            log = silent_logger()
            files = Downloads(self._settings.directory / "files", log)
            run = self.jobs.append
            self._agent = Releases(self._settings, files, lambda *job: run(job), log), files
        releases, downloads = self._agent
        self.states = releases.look("it drives" if self.drives else "", now)
        while self.jobs and self._chance.random() < 0.95:
            do, then = self.jobs.popleft()
            do()
            then(now)
        downloads.want(releases.lacks)
        if self.has_link:
            self._exchange(releases, downloads, now)

    def _exchange(self, releases: Releases, downloads: Downloads, now: float) -> None:
        """Send a heartbeat, and take the assignment and files."""
        self._will = self.states if self._will is None else self._will
        self._cloud.hear(self.name, self.states, now, is_online=True)
        order = self._cloud.order(self.name, now)
        if order.releases != self._told:
            self._told = order.releases
            releases.take(order)
        self._fetch(downloads, now)

    def _fetch(self, downloads: Downloads, now: float) -> None:
        while requests := downloads.tick(self._uplink, now):
            asked = unpack_as(FileRequest, requests[0].frame)
            if not self._cloud.serves(asked.file):
                return
            content = (self._cloud.folder / asked.file).read_bytes()
            for start in range(asked.start, len(content), CHUNK_BYTES):
                part = content[start : start + CHUNK_BYTES]
                chunk = FileChunk(
                    file=asked.file, start=start, size_bytes=len(content), payload=part
                )
                downloads.take(pack(chunk), now)


def _is_memory(path: Path) -> bool:
    return path.stem in ("state", "publishers")
