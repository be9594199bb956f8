"""What a conversion has done, for people and for programs."""

from collections.abc import Iterator

from pydantic import BaseModel

from hetertrain_core.aggregation.bound import Start
from hetertrain_core.base.errors import TaskError
from hetertrain_core.base.text import first_of, printable

NAMES_SHOWN = 12
HOOK = "the task's convert_weights"


class Conversion(BaseModel, frozen=True):
    """How a model's tensors came from those of an older model."""

    kept: tuple[str, ...] = ()
    """The tensors that have the old values."""
    filled: dict[str, tuple[tuple[int, ...], tuple[int, ...]]] = {}
    """The old and the new shape of each tensor whose entries were moved, added or removed."""
    new: tuple[str, ...] = ()
    """The shared tensors that the old model lacks."""
    dropped: tuple[str, ...] = ()
    """The old tensors that are not used."""
    notes: tuple[str, ...] = ()
    """What has changed about signals, classes and layers, and what was assumed."""
    is_grown: bool = False
    """The model has new tensors or new entries, which are untrained."""
    is_verified: bool = False
    """Both models were run, and gave the same old outputs."""
    outputs: str = ""
    """That result in words, or why there is none."""

    @property
    def start(self) -> Start:
        """How tightly updates are clipped. Untrained entries need room, as a new head does."""
        return Start.PARTLY_TRAINED if self.is_grown else Start.TRAINED

    def lines(self) -> Iterator[str]:
        """Describe it for a terminal. Long lists are cut short."""
        filled = [f"{name} {list(old)} to {list(new)}" for name, (old, new) in self.filled.items()]
        lists = {"kept": self.kept, "filled": filled, "new": self.new, "dropped": self.dropped}
        rows = [(label, first_of(each, NAMES_SHOWN)) for label, each in lists.items() if each]
        rows += [*(("note", text) for text in self.notes), ("outputs", self.outputs)]
        yield "Initial model:"
        yield from (f"  {label:<8} {printable(text)}" for label, text in rows)


def refusal(problem: str, remedy: str = f"Convert it in {HOOK}") -> TaskError:
    """Return the error for an initial model that cannot be converted."""
    return TaskError(f"the initial model does not fit: {problem}. {remedy}").data_free()
