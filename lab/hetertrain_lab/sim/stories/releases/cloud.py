"""The simulated control plane, with a publisher."""

from collections import defaultdict
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from random import Random

from cryptography.hazmat.primitives.asymmetric import ec

from hetertrain_cloud.control.releases.rollout import assigned_releases
from hetertrain_cloud.control.releases.rollout import rollout as machine
from hetertrain_cloud.control.releases.rollout.rollout import RolloutStep
from hetertrain_cloud.control.releases.rollout.rollout_state import Labels, Rollout, left_to
from hetertrain_cloud.decisions.lifecycle import OFFERED, Phase
from hetertrain_core.protocol.frames import pack
from hetertrain_core.protocol.messages import Assignment, ReleaseState
from hetertrain_core.releases.files.difference import pack_file
from hetertrain_core.releases.packages.packages import (
    digest_of,
    name_publishers,
    public_bytes,
    sign_release,
)
from hetertrain_core.releases.record import ReleaseRecord
from hetertrain_core.releases.release import Manifest, ReleaseFile

JOB = "driving"
WATCH, REPORTS = "error <= 0.2 for 100s", 2


@dataclass(slots=True)
class CloudBackup:
    """What a backup holds."""

    rollouts: dict[str, Rollout] = field(default_factory=dict)
    """By digest, the newest first."""
    records: dict[str, dict[str, ReleaseRecord]] = field(default_factory=lambda: defaultdict(dict))
    """By vehicle and digest."""
    files: dict[str, set[str]] = field(default_factory=dict)
    told: dict[str, dict[str, bool]] = field(default_factory=lambda: defaultdict(dict))
    """The checker's own list of verdicts that arrived, by digest and vehicle."""


@dataclass(frozen=True, slots=True)
class TrueModel:
    """The truth about a release."""

    kind: str
    serial: int
    labels: Labels
    files: dict[str, bytes]
    classes: tuple[str, ...] = ()


class ReleaseCloud:
    """Drives the rollout's state machine."""

    def __init__(self, folder: Path, chance: Random) -> None:
        self.folder, self._chance = folder, chance
        folder.mkdir()
        self._key = ec.derive_private_key(1 + chance.getrandbits(200), ec.SECP256R1())
        self.fleet_key = digest_of(public_bytes(self._key))
        self._publishers = name_publishers(1, {"lab": public_bytes(self._key)}, self._key)
        self._graph, self._frozen = chance.randbytes(200), chance.randbytes(600)
        self.stored = CloudBackup()
        self.fleet: dict[str, Labels] = {}
        self.models: dict[str, TrueModel] = {}
        self.withdrawn: set[str] = set()
        """All that were ever taken back, whatever a restore has undone."""
        self.unpromoted: set[str] = set()
        """The shadows that were never promoted."""
        self._frames: dict[str, bytes] = {}
        self._overtaken: set[str] = set()

    def release(
        self,
        kind: str,
        labels: Labels,
        share: float,
        vehicles: int,
        now: float,
        *,
        is_shadow: bool = False,
        classes: tuple[str, ...] = (),
    ) -> str:
        """Export, sign and begin a release; return its digest."""
        number, serial = len(self.stored.rollouts) + 1, len(self.models) + 1
        files = {"graph": self._graph, "weights": self._frozen + self._chance.randbytes(100)}
        packed = [self._pack(content, None) for content in files.values()]
        if before := next(iter(self.stored.rollouts), None):
            packed.append(self._pack(files["weights"], self.models[before].files["weights"]))
        manifest = Manifest(
            job=JOB,
            number=number,
            serial=serial,
            version=number,
            files={n: ReleaseFile(sha256=digest_of(c), bytes=len(c)) for n, c in files.items()},
            watch="" if kind == "unwatched" else WATCH,
            reports=REPORTS,
            interface={"classes": list(classes)} if classes else None,
        )
        text = manifest.text().encode()
        digest, sign = (
            digest_of(text),
            partial(sign_release, text, "lab", self._key, self._publishers),
        )
        self._frames[digest] = pack(replace(sign(), packed=tuple(packed)))
        rollout = Rollout(
            name=f"{JOB}-{number}",
            job=JOB,
            digest=digest,
            frame=self._frames[digest],
            labels=labels,
            shares=sorted({share, 1.0}),
            vehicles_min=vehicles,
            since=now,
            watch=manifest.watch,
            interface=" ".join(classes),
        )
        if is_shadow:
            frame = pack(replace(sign(is_shadow=True), packed=tuple(packed)))
            rollout = replace(rollout, state=Phase.SHADOW, frame=b"", shadow_frame=frame)
            self.unpromoted.add(digest)
        self.models[digest] = TrueModel(
            kind, serial, labels, files | {"manifest.json": text}, classes
        )
        stored = self.stored
        stored.rollouts = {digest: machine.fill_stage(rollout, self.fleet)} | stored.rollouts
        stored.files[digest] = {way for _, _, way in packed}
        self._supersede_for(digest)
        return digest

    def promote(self, shadow: Rollout, now: float) -> None:
        """Begin a shadow's rollout."""
        frame = self._frames[shadow.digest]
        begun = replace(shadow, state=Phase.ROLLING_OUT, frame=frame, place_max=-1, since=now)
        self.stored.rollouts[shadow.digest] = machine.fill_stage(begun, self.fleet)
        self.unpromoted.discard(shadow.digest)
        self._supersede_for(shadow.digest)

    def _supersede_for(self, digest: str) -> None:
        """End the earlier releases under way that are for none but a release's vehicles."""
        rollouts = self.stored.rollouts
        new, newest_first = rollouts[digest], list(rollouts.values())
        for old in newest_first[newest_first.index(new) + 1 :]:
            if old.state == new.state == Phase.ROLLING_OUT:
                self._overtaken.add(old.digest)
            if old.state in (Phase.SHADOW, new.state) and new.fits(old.labels):
                rollouts[old.digest] = replace(old, state=Phase.SUPERSEDED)

    def was_overtaken(self, digest: str) -> bool:
        """Tell whether a later release has begun while this one was rolling out."""
        return digest in self._overtaken

    def _pack(self, content: bytes, base: bytes | None) -> tuple[str, str | None, str]:
        file, work = self.folder / digest_of(content), self.folder / "work"
        file.write_bytes(content)
        known = None if base is None else digest_of(base)
        pack_file(file, self.folder / known if known else None, work)
        return file.name, known, work.replace(self.folder / digest_of(work.read_bytes())).name

    def offered(self) -> list[Rollout]:
        """Return the releases on offer and the shadows, the newest first."""
        kept = (each for each in self.stored.rollouts.values() if not each.is_retired)
        return [each for each in kept if each.state in (Phase.SHADOW, *OFFERED)]

    def serves(self, file: str) -> bool:
        """Tell whether a file can be fetched."""
        return any(file in self.stored.files[each.digest] for each in self.offered())

    def roll_back(self, rollout: Rollout) -> None:
        """Take a release back by hand."""
        self.stored.rollouts[rollout.digest] = replace(rollout, state=Phase.TAKEN_BACK)
        self.withdrawn.add(rollout.digest)

    def hear(
        self, node: str, states: tuple[ReleaseState, ...], now: float, *, is_online: bool
    ) -> None:
        """Take a heartbeat or a last will."""
        stored = self.stored
        stored.records[node] = machine.hear(
            stored.records[node], states, stored.rollouts, now, is_online=is_online
        )
        for said in states:
            if said.is_good is not None:
                told = stored.told[said.release]
                told[node] = told.get(node, True) and said.is_good

    def records_of(self, digest: str) -> dict[str, ReleaseRecord]:
        """Return a release's records by vehicle."""
        return {node: own[digest] for node, own in self.stored.records.items() if digest in own}

    def advance(self, now: float) -> list[RolloutStep]:
        """Let each rollout take its step."""
        rollouts = self.stored.rollouts
        offered, steps = self.offered(), []
        for place, each in enumerate(offered):
            fleet, records = (
                left_to(each, offered[:place], self.fleet),
                self.records_of(each.digest),
            )
            steps.append(machine.step(each, fleet, records, now, partial(self._why_keep, each)))
        rollouts.update((step.rollout.digest, step.rollout) for step in steps)
        self.withdrawn |= {
            name for name, each in rollouts.items() if each.state == Phase.TAKEN_BACK
        }
        for each in machine.to_retire(list(rollouts.values())):
            rollouts[each.digest] = replace(each, is_retired=True)
        return steps

    def _why_keep(self, rollout: Rollout) -> str:
        newest_first = list(self.stored.rollouts.values())
        earlier = newest_first[newest_first.index(rollout) + 1 :]
        return machine.why_keep(rollout, earlier, self.fleet, has_decayed=False)

    def order(self, node: str, now: float) -> Assignment:
        """Return what a vehicle is told."""
        rollouts, records = list(self.stored.rollouts.values()), self.stored.records[node]
        admitted = [
            each.digest
            for each in rollouts
            if each.digest in records and records[each.digest].is_late
            if node in machine.admitted(each, self.fleet, self.records_of(each.digest))
        ]
        order = assigned_releases.assigned_releases(
            node, self.fleet[node], rollouts, records, admitted
        )
        return Assignment(node=node, number=int(now), releases=assigned_releases.frames_of(order))
