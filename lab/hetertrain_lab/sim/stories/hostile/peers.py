"""All that speak to one node: its cloud, and a vehicle of a gateway's cell.

They hold honest conversations, in which only the present case's value is hostile. Digests and
signatures are made afterwards, so the value gets as far as a real cloud could bring it.
"""

import io
import json
import random
import zipfile
import zlib
from collections.abc import Callable
from dataclasses import fields, replace
from itertools import count
from typing import Any, get_args

import msgpack
import numpy as np
import zstandard

from hetertrain_core import codec
from hetertrain_core.base.errors import FrameError
from hetertrain_core.identity.signing import CLOUD_SIGNER, CONTROL_SIGNER, Signable, signed
from hetertrain_core.learning.layout import ParameterLayout
from hetertrain_core.privacy.plan import LABEL, Scope, Terms
from hetertrain_core.privacy.statistics import Column, Definition
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.exchanges.files import FileRequest
from hetertrain_core.protocol.frames import PAYLOAD, Message, pack, unpack
from hetertrain_core.protocol.messages import Begin, Content, ModelContent, NodeState
from hetertrain_core.protocol.model import model_digest
from hetertrain_core.protocol.private import PRIVATE, PRIVATE_NEED, Call
from hetertrain_core.protocol.transfer import content_digest
from hetertrain_core.releases.packages.packages import (
    digest_of,
    name_publishers,
    public_bytes,
    publish,
    sign_release,
)
from hetertrain_lab.sim.stories.hostile.keys import key_of, signer_of
from hetertrain_lab.sim.stories.hostile.stage import Script, Sent, Side, Surroundings
from hetertrain_lab.sim.stories.hostile.values import (
    DIGEST,
    HostileCase,
    Plain,
    example,
    message_kinds,
)

JOB, MEMBER, TASK = "fuel", "car-2", "hetertrain_lab.driving:DrivingTask"
FLEET, HOLDER, PUBLISHER = "fleet", "holder", "publisher"
LISTED = "trips.csv"
LAYOUT = ParameterLayout.of({"w": np.zeros(8, np.float32), "n": np.zeros(1, np.int64)}, ["w"])
LOOK_SECONDS, TURN_SECONDS = 1.1, 45.0
"""Enough for what a node does each second, and for a private turn."""
_CONTROLS = ("JobOrder", "Assignment", "LogRequest", "CellList", "Question")
_DEFINITION = Definition(file=LISTED, columns=(Column(name="speed", low=0, high=200),))
_MODEL_FILE = bytes(8)


def terms_of(scope: Scope, size: int, reports: int) -> Terms:
    """Return the terms of an honest plan."""
    return Terms(scope=scope, size=size, clip=1.0, noise_multiplier=100.0, reports=reports)


def sign_plan(terms: Plain) -> bytes:
    """Sign any terms as the key holder."""
    signer = public_bytes(key_of(HOLDER))
    body = msgpack.packb({"terms": terms, "public_key": b"\x09" * 32, "signer": signer})
    signature, _ = signer_of(HOLDER)(LABEL + body)
    return bytes(msgpack.packb({"body": body, "signature": signature}))


def _plain(value: object) -> Plain:
    return msgpack.unpackb(msgpack.packb(value))


class Peers:
    """Speaks to ``node``, which is a vehicle or, with ``has_cell``, a gateway."""

    def __init__(
        self,
        stage: Surroundings,
        node: str,
        rng: random.Random,
        *,
        is_private: bool,
        has_cell: bool,
    ) -> None:
        self._stage, self._node, self._rng = stage, node, rng
        self._is_private, self._has_cell = is_private, has_cell
        self._kinds, self._numbers = message_kinds(), count(1)
        self.case: HostileCase | None = None
        self._version, self._vector, self._digest = 0, np.zeros(LAYOUT.size, np.float32), ""
        self._run = "run-0"
        self._publishers = name_publishers(
            1, {PUBLISHER: public_bytes(key_of(PUBLISHER))}, key_of(FLEET)
        )
        scope = Scope(purpose="training", subject=JOB, digest=LAYOUT.digest)
        file = {"sha256": digest_of(_MODEL_FILE), "bytes": len(_MODEL_FILE)}
        manifest = {"job": JOB, "number": 1, "version": 1, "files": {"model.onnx": file}}
        self.documents: dict[str, Plain] = {
            name: example(kind, {}) for name, kind in self._kinds.items()
        } | {
            "Terms": _plain(terms_of(scope, LAYOUT.size, 64).model_dump()),
            "Definition": _plain(_DEFINITION.model_dump()),
            "Manifest": manifest | {"watch": "error <= 1 for 1h", "reports": 3, "serial": 0},
            "Description": [LAYOUT.to_plain(), {"f": [1.0, 0.0, 0.0]}, {"proximal_mu": 0.1}],
        }
        """An honest form of each message, and of what travels inside their bytes."""

    def begin(self) -> Script:
        """Bring the node to work."""
        yield from self._order()
        yield from self._call() if self._is_private else self._train()

    def evaluate_honestly(self) -> Script:
        """Have a vehicle evaluate once. Among hostile values, only chance lets it get that far."""
        if not self._is_private and not self._has_cell:
            yield from self._evaluate()
            yield from (LOOK_SECONDS,) * 3

    def play(self, case: HostileCase) -> Script:
        """Hold the conversation in which a case's subject occurs."""
        self.case = case
        yield from self._conversation(case.subject)()
        if self._has_cell and case.subject in self._kinds:
            yield from self._from_cell(case.subject)
        self.case = None
        if case.subject in ("Assignment", "TaskPackage"):
            yield from self.begin()
        elif case.subject == "CellList":
            yield self._say("CellList", cells=[])
            yield LOOK_SECONDS
        elif case.subject in ("JobOrder", "TierConfirmed"):
            yield self._say("JobOrder", train_when=[], send_when=[])
            yield self._say("TierConfirmed")

    def flood(self) -> Script:
        """Name ever new jobs and files."""
        for _ in range(12):
            names = [f"{next(self._numbers):064x}" for _ in range(32)]
            recall = self._frame("Recall", releases=[[name, name] for name in names])
            wanted = {"job": names[0], "task": TASK, "package": "", "needs": [PRIVATE_NEED]}
            yield self._say("Assignment", jobs=[wanted], releases=[recall])
            yield LOOK_SECONDS
            yield self._say("Assignment", jobs=[wanted], releases=[recall])
            yield LOOK_SECONDS

    def _conversation(self, subject: str) -> Callable[[], Script]:
        kind = self._kinds.get(subject, Message)
        if issubclass(kind, ModelContent):
            return lambda: self._train(subject)
        if issubclass(kind, Call):
            return lambda: self._call(subject)
        topics_of: dict[Callable[[], Script], tuple[str, ...]] = {
            self._order: ("Assignment",),
            self._train: ("Begin", "Chunk", "Missing", "Verdict", "Receipt", "Sync", "Invitation"),
            self._release: ("Release", "Recall", "Publishers", "Manifest", "FileChunk"),
            self._package: ("TaskPackage",),
            self._record: ("RecordPlans",),
            self._evaluate: ("EvaluationPlan", "BlobChunk", "Description"),
            self._ask: ("Question", "ReplyTaken", "Definition"),
            self._call: ("Terms",),
        }
        found = (talk for talk, subjects in topics_of.items() if subject in subjects)
        return next(found, lambda: iter((self._say(subject), 0.1)))

    def document(self, subject: str, plain: Plain) -> Plain:
        """Return a document as it is sent: with the hostile value, if the case is about it."""
        is_hostile = self.case is not None and self.case.subject == subject
        return self.case.applied(plain, self._rng) if self.case and is_hostile else plain

    def _frame(self, subject: str, side: Side = "north", /, **given: Plain) -> bytes:
        kind, is_north = self._kinds[subject], side == "north"
        node, cell = (self._node, topics.CLOUD_CELL) if is_north else (MEMBER, self._node)
        named = {"node": node, "job": JOB, "cell": cell, "tier": "t2", "state": "running"}
        named |= {
            "layout": LAYOUT.digest,
            "run_id": self._run,
            "role": "vehicle",
            "mode": "continuous",
        }
        numbers = {"number": next(self._numbers), "base_version": self._version}
        plain = self.document(subject, example(kind, named | numbers) | given)
        message = kind.__new__(kind)
        for each in fields(kind):
            value = plain.get(each.name, b"")
            is_payload = each.name == PAYLOAD and not isinstance(value, bytes)
            object.__setattr__(message, each.name, b"" if is_payload else value)
        return self._signed(pack(message), node if not is_north else "", cell)

    def _signed(self, frame: bytes, signer: str, cell: str) -> bytes:
        try:
            message: Any = unpack(frame)
        except FrameError:
            return frame
        is_forged = self.case is not None and self.case.place[0] in ("signature", "certificate")
        if not isinstance(message, get_args(Signable)) or (is_forged and self._is_about(message)):
            return frame
        is_control = any(kind.__name__ in _CONTROLS for kind in type(message).__mro__)
        sign = signer_of(signer or (CONTROL_SIGNER if is_control else CLOUD_SIGNER))
        made = signed(message, JOB, cell, sign)
        return pack(replace(message, signature=made.signature, certificate=made.certificate))

    def _is_about(self, message: Message) -> bool:
        return self.case is not None and self.case.subject == type(message).__name__

    def _say(self, subject: str, /, **given: Plain) -> Sent:
        topic = {
            "CellList": topics.CELLS,
            "CellPresence": topics.presence(JOB, topics.CLOUD_CELL),
        }.get(subject, topics.inbox(self._node))
        return Sent("north", topic, self._frame(subject, **given))

    def _last[M: Message](self, kind: type[M], topic_part: str) -> M | None:
        said = reversed(self._stage.said)
        return next((m for topic, m in said if isinstance(m, kind) and topic_part in topic), None)

    def _transfer(self, content: bytes, side: Side = "north") -> Script:
        up = topics.up(JOB, self._node, "t2", MEMBER)
        topic, seq = topics.inbox(self._node) if side == "north" else up, next(self._numbers)
        sizes = {"size_bytes": len(content), "chunk_bytes": 1 << 20}
        digest = content_digest(content)
        yield Sent(side, topic, self._frame("Begin", side, seq=seq, digest=digest, **sizes))
        yield Sent(side, topic, self._frame("Chunk", side, seq=seq, index=0, payload=content))

    def _order(self, package: str = "", releases: tuple[bytes, ...] = ()) -> Script:
        needs = [PRIVATE_NEED if self._is_private else "cores > 0"]
        wanted = {"job": JOB, "task": TASK, "package": package, "needs": needs}
        yield self._say("Assignment", jobs=[wanted], releases=list(releases or [b""]))
        yield LOOK_SECONDS

    def _record(self) -> Script:
        plans = {JOB: example(self._kinds["RecordPlan"], {})}
        yield from self._order(releases=(self._frame("RecordPlans", plans=plans),))
        yield from self._order()

    def _announce(self, subject: str = "") -> Script:
        """Send the next version, whole or as a difference."""
        subject = subject or ("PrivateModel" if self._is_private else "ModelContent")
        is_whole = self.case is None or not self._digest or self._rng.random() < 0.5
        self._version, self._vector = self._version + 1, self._vector + 1
        vector = self._vector
        sent = vector if is_whole else np.ones_like(vector)
        named = {"layout": LAYOUT.digest, "run_id": self._run}
        if self.case is not None and self.case.place == ("size",) and self._rng.random() < 0.5:
            # Another run may have another model, and the honest one after it has too.
            named = {"layout": "other", "run_id": f"run-{next(self._numbers):09}"}
            self._run = f"run-{next(self._numbers):09}"
        config = example(self._kinds[subject], named)["config"]
        config["statistics"] = {self._version: config["statistics"][1]}
        config["policy"]["name"] = PRIVATE if self._is_private else "sap"
        given = {"version": self._version, "size": LAYOUT.size, "integers": [1], "config": config}
        given |= {"base": "" if is_whole else self._digest, "sync": None, "model": "x"}
        given[PAYLOAD] = b"".join(codec.whole(sent))
        # The digest covers two fields that may be hostile.
        state = self._rng.getstate()
        told = self.document(subject, given)
        self._rng.setstate(state)
        if type(size := told["size"]) is int and 0 < size < 1000 and size != LAYOUT.size:
            vector, given["base"] = np.ones(size, np.float32), ""
            given[PAYLOAD] = b"".join(codec.whole(vector))
        try:
            integers = np.asarray(told["integers"], np.int64)
            self._digest = model_digest(vector, integers, told["config"]["run_id"])
        except TypeError, ValueError, LookupError, OverflowError, AttributeError:
            self._digest = DIGEST
        yield from self._transfer(self._frame(subject, **given | {"model": self._digest}))

    def _train(self, subject: str = "") -> Script:
        yield from self._announce(subject)
        if self.case is None or self.case.subject in ("Invitation", "Sync"):
            mode = self._rng.choice(("continuous", "turn", "rest")) if self.case else "continuous"
            yield self._say("Invitation", mode=mode, steps=2)
            yield self._say("Sync")
        if self._has_cell:
            yield from self._from_cell("MaskedReport" if self._is_private else "Update")
        yield LOOK_SECONDS
        yield LOOK_SECONDS
        yield from self._settle()

    def _settle(self) -> Script:
        if (offered := self._last(Begin, "/up/")) is not None:
            outcome = self._rng.choice(("merged", "merged", "rejected", "quarantined"))
            if self.case is not None and self.case.subject in ("Missing", "Receipt"):
                yield self._say(self.case.subject, seq=offered.seq)
            yield self._say("Verdict", seq=offered.seq, outcome=outcome, reason="lag")

    def _call(self, subject: str = "Call") -> Script:
        plan = sign_plan(self.document("Terms", self.documents["Terms"]))
        batch = next(self._numbers)
        yield self._say(subject, plan=plan, batch=batch, places=1, steps=1, learning_rate=0.1)
        if self._is_private:
            yield from self._announce()
            yield LOOK_SECONDS
            yield TURN_SECONDS
            yield from self._settle()
        elif not self._has_cell:
            yield 0.1
        else:
            yield from self._announce()

    def _serve(self, subject: str, content: bytes) -> Script:
        """Send a file that the node may have asked for, and then more of it."""
        name = digest_of(content)
        asked = self._last(FileRequest, "")
        start = asked.start if asked is not None and asked.file == name else 0
        for at in (start, start + len(content)):
            yield self._say(subject, file=name, start=at, size_bytes=len(content), payload=content)
        yield LOOK_SECONDS

    def _release(self) -> Script:
        number = next(self._numbers)
        content = bytes([number % 256]) * len(_MODEL_FILE)
        honest = self.documents["Manifest"] | {"number": number}
        honest["files"] = {"model.onnx": {"sha256": digest_of(content), "bytes": len(content)}}
        made = sign_release(json.dumps(honest).encode(), PUBLISHER, key_of(PUBLISHER), b"")
        listed: Any = unpack(self._publishers)
        said = {each.name: getattr(listed, each.name) for each in fields(listed)}
        packed = zstandard.compress(content)
        release = self._frame(
            "Release",
            manifest=json.dumps(self.document("Manifest", honest)).encode(),
            publisher=PUBLISHER,
            publishers=self._frame("Publishers", **said),
            signature=made.signature,
            packed=[[digest_of(content), None, digest_of(packed)]],
        )
        recall = self._frame("Recall", releases=[[JOB, DIGEST]])
        yield from self._order(releases=(release, recall))
        if self._has_cell:
            yield from self._from_cell("FileRequest", file=digest_of(packed))
        yield from self._serve("FileChunk", packed)

    def _package(self) -> Script:
        with zipfile.ZipFile(archive := io.BytesIO(), "w") as files:
            files.writestr(zipfile.ZipInfo("hetertrain_lab/driving.py"), str(next(self._numbers)))
        made: Any = unpack(publish(archive.getvalue(), PUBLISHER, key_of(PUBLISHER), b""))
        content = self._frame(
            "TaskPackage",
            publisher=PUBLISHER,
            publishers=self._publishers,
            signature=made.signature,
            payload=archive.getvalue(),
        )
        yield from self._order(package=digest_of(content))
        yield from self._serve("FileChunk", content)

    def _evaluate(self) -> Script:
        text = json.dumps(self.document("Description", self.documents["Description"]))
        request = next(self._numbers)
        described = zlib.compress(text.encode() + b" " * (request % 100))
        blob = (self._vector + request).tobytes() + np.ones(1, np.int64).tobytes()
        candidate = {"request": request, "version": 1, "blob": digest_of(blob), "parameters": "{}"}
        yield self._say("EvaluationPlan", description=digest_of(described), candidates=[candidate])
        yield from self._serve("BlobChunk", described)
        yield from self._serve("BlobChunk", blob)

    def _ask(self) -> Script:
        name = f"question-{next(self._numbers)}"
        definition = msgpack.packb(self.document("Definition", self.documents["Definition"]))
        scope = Scope(purpose="statistics", subject=name, digest=digest_of(definition))
        plan = sign_plan(terms_of(scope, _DEFINITION.size, 1).model_dump())
        yield self._say("Question", name=name, definition=definition, plan=plan)
        yield self._say("ReplyTaken", plan=digest_of(msgpack.unpackb(plan)["body"]))

    def _from_cell(self, subject: str, /, **given: Plain) -> Script:
        """Have a vehicle of the gateway's cell say that it is there, and then a message."""
        kind, up = self._kinds[subject], topics.up(JOB, self._node, "t2", MEMBER)
        state = "PrivateState" if self._is_private else "NodeState"
        frame = self._frame(
            subject if issubclass(kind, NodeState) else state, "south", is_online=True
        )
        yield Sent("south", topics.state(MEMBER, JOB, self._node), frame)
        if issubclass(kind, Content):
            payload = b"".join(codec.whole(np.full(LAYOUT.size, 0.01, np.float32)))
            given = {"seq": next(self._numbers), "sync": None, PAYLOAD: payload}
            given |= {"covers": [0, LAYOUT.size], "digest": content_digest(payload)}
            yield from self._transfer(self._frame(subject, "south", **given), "south")
        elif not issubclass(kind, NodeState):
            frame = self._frame(subject, "south", **given)
            other = topics.files(MEMBER, self._node) if kind is FileRequest else topics.log(MEMBER)
            yield Sent("south", up, frame)
            yield Sent("south", other, frame)
