"""A vehicle's side of ``pacing.turns``: obeys invitations, says what it has to learn, and
keeps its model over ignition, so that the next trip needs only the differences.
"""

import json
from collections.abc import Callable
from dataclasses import replace
from math import inf

from hetertrain_core.base.logging import Logger
from hetertrain_core.link.uplink.uplink import Uplink
from hetertrain_core.protocol.description import ModelDescription
from hetertrain_core.protocol.messages import (
    FleetClasses,
    FleetMoments,
    Invitation,
    Mode,
    Trained,
    Update,
)
from hetertrain_core.protocol.model import Model
from hetertrain_core.storage.model_cache import ModelCache
from hetertrain_core.storage.saved_moments import load_pooled, save_pooled
from hetertrain_core.storage.store import Store
from hetertrain_vehicle.worker.ballot import Ballot
from hetertrain_vehicle.worker.extras import Extras
from hetertrain_vehicle.worker.turn import Invited
from hetertrain_vehicle.worker.worker import Dismissed, Event, Worker

MODEL_FILE = "model.frame"
KEEP_SECONDS, KEEP_BYTES_PER_SECOND = 900.0, 16_384
"""The model is written at most so often, to spare the flash."""


class Participation:
    """The thread that owns the vehicle's driver owns it."""

    def __init__(
        self,
        worker: Worker,
        uplink: Uplink,
        store: Store,
        step: Callable[[Event, float], None],
        log: Logger,
    ) -> None:
        """``step`` gives the worker an event."""
        self._worker, self._uplink, self._store, self._step = worker, uplink, store, step
        self.takes_turns = uplink.state.need is not None
        self._name = f"turns {uplink.state.job}"
        noted = json.loads(store.noted(self._name) or "{}")
        self.ballot = Ballot(noted, worker.recipe)
        self.plateau = self.ballot.plateau
        self._offline_steps: int = noted.get("offline_steps", 0)
        """The steps of a turn on the kept model; 0 if it was taken, or the job has no turns."""
        self._offline_steps_max: int = noted.get("offline_steps_max", 0)
        self._offline_rules: list[bool] = noted.get("offline_rules", [False, False])
        """``follows_loss`` and ``offsets_classes`` of the last turn's invitation."""
        if "extras" in noted:  # A turn without a link has no description.
            worker.extras = Extras(*noted["extras"])
        self._offline_codec: int = noted.get("codec", uplink.codec)
        """What the aggregator of the last trip accepted."""
        self.worked_at: int = noted.get("worked_at", 0)
        """As in ``NodeState``."""
        self._epoch: float | None = None
        """The cloud's time when our clock showed 0; None: no invitation has told it."""
        self._path = store.path.with_name(MODEL_FILE)
        self._cache = ModelCache(self._path, store.write_file, log)
        self._keep_at, self._is_unkept = -inf, False
        self._awaits_model = False
        self.offline_at = self._settled_at = inf

    def recover(self, now: float) -> None:
        """Read the model of the last trip."""
        self._settled_at = now + KEEP_SECONDS
        if self.takes_turns and (model := self._cache.load()) is not None:
            self._uplink.keep(model)
            self._uplink.moments = load_pooled(FleetMoments, self._store, self._uplink.state)
            self._uplink.classes = load_pooled(FleetClasses, self._store, self._uplink.state)
            seconds = self._worker.recipe.schedule.outage_seconds
            self.offline_at = now + seconds if self._offline_steps else inf

    def follow(self, job: ModelDescription | None) -> None:
        """Send what the job's description asks for. While there is none, the last one holds."""
        before = self._worker.extras
        if job is not None and (extras := Extras.of(job)) != before:
            self._worker.extras = extras
            if before is not None or self._offline_steps:  # Otherwise nothing noted depends on it.
                self._note()

    @property
    def mode(self) -> str:
        """What the heartbeat says; empty: there is no invitation."""
        invitation = self._uplink.invitation
        if invitation is None:
            return ""
        is_over = self._worker.is_dismissed and not self._awaits_model
        return Mode.DONE if invitation.mode == Mode.TURN and is_over else invitation.mode

    @property
    def is_idle(self) -> bool:
        """Whether the vehicle rests until it is invited."""
        return self.takes_turns and self.mode in (Mode.REST, Mode.DONE)

    @property
    def is_quiet(self) -> bool:
        """Whether the vehicle is in a turn that needs no other model than the one that it holds."""
        invitation, model = self._uplink.invitation, self._uplink.model
        if invitation is None or model is None or self._awaits_model or not self.takes_turns:
            return False
        return self.mode == Mode.TURN and invitation.steps_max > 0 and _is_named(model, invitation)

    def wall_seconds(self, now: float) -> float | None:
        """Return the cloud's time, in seconds since 1970; None: no invitation has told it."""
        return None if self._epoch is None else self._epoch + now

    def take_invitation(self, invitation: Invitation, now: float) -> None:
        """Rest, or train as soon as the model is the one that the invitation names."""
        if not self.takes_turns:
            return
        self.offline_at, self._awaits_model = inf, False
        if invitation.sent_at:
            self._epoch = invitation.sent_at - now
        before = self.plateau.decayed_at, self.plateau.is_settled
        self.plateau.on_degradation(invitation.decayed_at)
        self.plateau.on_verdict(is_settled=invitation.is_settled)
        if (self.plateau.decayed_at, self.plateau.is_settled) != before:
            self._note()
        model, worker = self._uplink.model, self._worker
        if invitation.mode == Mode.REST:
            self._step(Dismissed(), now)
        elif model is not None and (not worker.is_dismissed or _is_named(model, invitation)):
            self._begin(now)
        else:
            self._awaits_model = True
            self._step(Dismissed(), now)

    def take_model(self, model: Model, now: float) -> None:
        """Take a model that the worker has been given."""
        if not self.takes_turns:
            return
        invitation = self._uplink.invitation
        self.ballot.on_terms(model.config.terms_digest)
        self.offline_at, self._is_unkept = inf, True
        if invitation is None:
            if self._worker.is_dismissed:  # This aggregator invites nobody.
                self._begin(now)
        elif self._awaits_model and (model.difference is None or _is_named(model, invitation)):
            self._begin(now)

    def _begin(self, now: float) -> None:
        invitation, self._awaits_model = self._uplink.invitation, False
        if invitation is None or invitation.mode == Mode.FIXED:
            self._step(Invited(), now)
        elif invitation.mode == Mode.TURN:
            rules = [invitation.follows_loss, invitation.offsets_classes]
            self._begin_turn(invitation.steps, invitation.steps_max, rules, now)
        else:
            self._step(Invited(is_bounded=True), now)

    def _begin_turn(self, steps: int, steps_max: int, rules: list[bool], now: float) -> None:
        self._step(Invited(steps, True, steps_max, *rules), now)

    def begin_offline(self, now: float, *, is_able: bool) -> Model | None:
        """Begin a turn without a link, once for each kept model; return the model to train."""
        worker, model = self._worker, self._uplink.kept
        self.offline_at = now + worker.recipe.schedule.outage_seconds
        if not is_able or self._uplink.is_connected:
            return None
        self.offline_at = inf
        if model is None or model.config.layout != worker.layout or worker.in_flight is not None:
            return None
        self._uplink.codec = self._offline_codec
        self._begin_turn(self._offline_steps, self._offline_steps_max, self._offline_rules, now)
        return model

    def take_data(self, examples: int, stamp: str) -> None:
        """Note a change of the data. On a plateau, the next update may be many trips away."""
        is_new = stamp != self.plateau.stamp
        self.plateau.on_data(examples, stamp)
        if is_new and self.plateau.is_settled:
            self._note()

    def take_report(self, report: Trained) -> None:
        """Add a slice's loss to that of the next update."""
        self.ballot.on_report(report, is_extra=self._worker.turn.is_extra)

    def published(self, update: Update, now: float) -> Update:
        """Return an update that is about to be stored, with its ``progress`` if the job is paced.
        The note goes into its transaction.
        """
        if not self.takes_turns:
            return update
        before, rests = self.ballot.to_plain(), self._worker.is_dismissed
        progress = self.ballot.on_update(self._worker.examples)
        if self._uplink.kept is not None:
            self._offline_steps = 0
        if rests and self._epoch is not None:
            self.worked_at = int(self._epoch + now)
        if rests or self.ballot.to_plain() != before:
            self._note()
        invitation = self._uplink.invitation
        return (
            replace(update, progress=progress)
            if rests or (invitation and invitation.steps)
            else update
        )

    def may_keep(self, now: float) -> bool:
        """Tell whether to call ``keep_model``: no version follows, or a power cut costs much."""
        return self.is_idle or self.is_quiet or now >= self._settled_at

    def keep_model(self, now: float, room_bytes: float, *, is_last: bool = False) -> None:
        """Write the model if it is new, fits the owner's budget, and that is due or ``is_last``."""
        model, invitation = self._uplink.model, self._uplink.invitation
        if model is None or invitation is None or not invitation.steps or not self._is_unkept:
            return
        num_bytes = model.checkpoint.vector.nbytes
        if (is_last or now >= self._keep_at) and (num_bytes <= room_bytes or self._path.exists()):
            self._keep_at = now + max(KEEP_SECONDS, num_bytes / KEEP_BYTES_PER_SECOND)
            self._is_unkept, self._offline_steps = False, invitation.steps
            self._offline_steps_max, self._offline_codec = invitation.steps_max, self._uplink.codec
            self._cache.write(model, now)
            if invitation.mode == Mode.TURN:
                self._offline_rules = [invitation.follows_loss, invitation.offsets_classes]
            save_pooled(self._store, self._uplink.state, self._uplink.moments)
            save_pooled(self._store, self._uplink.state, self._uplink.classes)
            self._note()

    def _note(self) -> None:
        noted = self.ballot.to_plain() | {
            "offline_steps": self._offline_steps,
            "offline_steps_max": self._offline_steps_max,
            "codec": self._offline_codec,
        }
        if any(self._offline_rules):
            noted["offline_rules"] = self._offline_rules
        if self._worker.extras is not None:
            noted["extras"] = self._worker.extras
        if self.worked_at:
            noted["worked_at"] = self.worked_at
        self._store.note(self._name, json.dumps(noted))


def _is_named(model: Model, invitation: Invitation) -> bool:
    held = model.config.run_id, model.version, model.local
    return held >= (invitation.run_id, invitation.version, invitation.local)
