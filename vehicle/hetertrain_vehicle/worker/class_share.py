"""A node's part in the fleet's class shares: what its trainer gets, and what its updates carry."""

from dataclasses import dataclass, field

from hetertrain_core.protocol.messages import FleetClasses
from hetertrain_core.protocol.model import Model


@dataclass(slots=True)
class ClassShare:
    """The class shares (``learning.classes``) that pass through one worker."""

    fleet: FleetClasses | None = None
    """The newest that the node has received; the driver keeps it current."""
    own: dict[str, bytes] = field(default_factory=dict)
    """The trainer's newest report, until an update takes it."""
    is_allowed: bool = True
    """Whether the owner lets the node's own shares leave. It uses the fleet's in either case."""
    _terms: str = ""

    def on_model(self, model: Model) -> None:
        """Train on another version. Other parameters of the task may mean other labels."""
        if model.config.terms_digest != self._terms:
            self._terms, self.own = model.config.terms_digest, {}

    @property
    def for_trainer(self) -> dict[str, bytes]:
        """The fleet's shares if they apply to the version in training, and otherwise none."""
        return self.fleet.shares if self.fleet and self.fleet.terms == self._terms else {}

    def pop_own(self) -> dict[str, bytes]:
        """Return ``Update.classes`` of the next update."""
        own, self.own = self.own, {}
        return own if self.is_allowed else {}
