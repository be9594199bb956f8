"""The model that a node holds, and how the contents that arrive move it on.

A whole model starts the chain. A difference continues it if it applies to the model that is held;
one that arrives before its base waits for it. A head without values starts a catch-up, which
rebuilds a large model from the one that is held (``catch_up``). ``Uplink`` checks each content's
layout, signature and age before it comes here.
"""

from dataclasses import dataclass, field, replace

from hetertrain_core.base.errors import FrameError
from hetertrain_core.link.uplink.catch_up import CatchUp
from hetertrain_core.link.uplink.evaluation_client import EvaluationClient, Fetched
from hetertrain_core.protocol.exchanges.model_content import read_model
from hetertrain_core.protocol.exchanges.planes import ANY_BASE
from hetertrain_core.protocol.messages import ModelContent
from hetertrain_core.protocol.model import Checkpoint, Model, model_digest

EARLY_MAX = 6
"""This many differences may wait for the model that they apply to, and more while they take less
memory than the model does."""


@dataclass(slots=True)
class ModelChain:
    """One node's chain of models."""

    base: Model | None = None
    """The model that the next difference applies to."""
    digest: str = ""
    """The digest of ``base``. It is empty after a mismatch, so that the aggregator starts again."""
    is_kept: bool = False
    """The base was read from the disk, and no aggregator has confirmed it yet."""
    catch_up: CatchUp | None = None
    _early: dict[str, tuple[ModelContent, memoryview]] = field(default_factory=dict)
    """Differences to models that have not arrived yet, by the model that each applies to."""

    @property
    def model(self) -> Model | None:
        """The confirmed version that the node holds."""
        return None if self.is_kept else self.base

    @property
    def num_bytes(self) -> int:
        """The size of the base; 0 if there is none."""
        return 0 if self.base is None else self.base.checkpoint.vector.nbytes

    def start(self, model: Model, *, is_kept: bool) -> None:
        """Start the chain with a model that did not come over the link."""
        self.base, self.is_kept = model, is_kept
        checkpoint, run_id = model.checkpoint, model.config.run_id
        self.digest = model_digest(checkpoint.vector, checkpoint.integers, run_id)

    def on_content(
        self, head: ModelContent, content: memoryview, client: EvaluationClient, *, follows: bool
    ) -> Model | Fetched | None:
        """Apply a content, and return the new model if it yields one.

        A catch-up begins only if the node ``follows`` versions. It gets its memory from ``client``,
        and ``Fetched`` is returned if it needs the task's initial weights.

        Raises:
            FrameError: the model has changed its size, or is not what its head names.
        """
        self._check_size(head)
        if head.base not in ("", ANY_BASE, self.digest):
            num_bytes = len(content) + sum(len(each) for _, each in self._early.values())
            if len(self._early) < EARLY_MAX or num_bytes <= self.num_bytes:
                self._early[head.base] = head, content
            return None
        is_newer = self.model is None or _is_later(head, self.model)
        if head.model == self.digest and head.sync is None and not is_newer:
            return None  # It was sent again for another node of this tier.
        if head.base == ANY_BASE:
            return self._on_head(head, client, follows=follows)
        vector, integers, difference = read_model(head, self.base)
        if model_digest(vector, integers, head.config.run_id) != head.model:
            self.digest = ""
            raise FrameError("model", f"version {head.version} is not what its aggregator holds")
        model = self.adopt(head, Checkpoint(head.version, vector, integers))
        num_bytes = 0 if difference is None else len(content)
        return replace(model, difference=difference, difference_bytes=num_bytes)

    def _check_size(self, head: ModelContent) -> None:
        """Refuse a model that has changed its size within a run, or under the same layout."""
        if (held := self.model) is None:
            return
        is_same = (
            head.config.run_id == held.config.run_id or head.config.layout == held.config.layout
        )
        sizes = held.checkpoint.vector.size, held.checkpoint.integers.size
        if is_same and (head.size, len(head.integers)) != sizes:
            raise FrameError("size", f"version {head.version} has another size than the one before")

    def _on_head(
        self, head: ModelContent, client: EvaluationClient, *, follows: bool
    ) -> Model | Fetched | None:
        if self.base is not None and head.model == self.digest:
            return self.adopt(head, replace(self.base.checkpoint, version=head.version))
        if self.catch_up is not None and self.catch_up.head.size == head.size:
            self.catch_up.redirect(head)
        elif follows:
            self.catch_up = CatchUp.begin(
                head, self.base, client.new_memory, has_trainer=client.has_trainer
            )
            return Fetched() if self.catch_up.fetch.awaits_base else None
        return None

    def adopt(self, head: ModelContent, checkpoint: Checkpoint) -> Model:
        """Hold a verified model, end any catch-up, and return the model."""
        self.digest, self.is_kept, self.catch_up = head.model, False, None
        self.base = Model(checkpoint, head.config, head.sync, head.local)
        return self.base

    def pop_early(self) -> memoryview | None:
        """Return the waiting difference that applies to the base, if there is one."""
        early = self._early.pop(self.digest, None)
        return None if early is None else early[1]

    def drop_passed(self) -> None:
        """Forget the waiting differences, except those to later models of the same run."""
        if (held := self.base) is not None:
            self._early = {
                digest: (head, content)
                for digest, (head, content) in self._early.items()
                if _is_later(head, held) and head.config.run_id == held.config.run_id
            }


def _is_later(head: ModelContent, held: Model) -> bool:
    return (head.version, head.local) > (held.version, held.local)
