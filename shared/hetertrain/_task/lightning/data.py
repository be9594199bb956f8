"""One node's loaders, with the numbers of their batches and examples."""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from itertools import islice
from time import monotonic
from typing import Any

from torch.utils.data import DataLoader, Dataset, IterableDataset

from hetertrain._task import Batch
from hetertrain._task.lightning.trainer import combine
from hetertrain_core.base.errors import NoDataError, TaskError

COUNT_SECONDS_MAX = 60.0
"""A loader without a length that takes longer to read is taken to be endless."""


class Data:
    """The training and validation loaders of one node, each as a ``CombinedLoader``."""

    def __init__(self, library: Any, trainer: Any, training: Any, validation: Any) -> None:
        """Count the training data, and raise a ``NoDataError`` if there is none."""
        self._library, self._trainer = library, trainer
        self.training = combine(library, training, "max_size_cycle")
        self.validation = combine(library, [] if validation is None else validation, "sequential")
        for loader in (*self.training.flattened, *self.validation.flattened):
            _check_loader(loader)
            if isinstance(loader, DataLoader):
                # The garbage collector would wait five seconds for each persistent worker.
                vars(loader)["persistent_workers"] = False
        sizes = [self._count(each, "limit_train_batches") for each in self.training.flattened]
        if not sizes or not all(batches for batches, _ in sizes):
            raise NoDataError("the training loader has no batch").data_free()
        counts = [batches for batches, _ in sizes]
        self.epoch_batches = min(counts) if self.training._mode == "min_size" else max(counts)
        self.examples = sum(examples for _, examples in sizes)
        if self.training._mode == "sequential":
            raise TaskError('Lightning cannot train on a CombinedLoader in the mode "sequential"')
        # The node's trainer can resume a plain loader, and leave out its bad examples.
        is_plain = self.training.flattened[0] is training
        self.batches: Iterable[Batch] = training if is_plain else _Combined(self.training)

    @cached_property
    def held_out(self) -> list[int]:
        """The number of examples in each validation loader."""
        return [self._count(each, "limit_val_batches")[1] for each in self.validation.flattened]

    def _count(self, loader: Any, option: str) -> tuple[int, int]:
        """Return the batches and examples of an epoch, which the trainer's ``option`` limits."""
        limit = getattr(self._trainer, option)
        batches, examples = _length(loader) or self._read(loader, option)
        used = min(batches, limit) if isinstance(limit, int) else int(batches * limit)
        if used < batches and option == "limit_val_batches":  # Training goes on to the others.
            examples = used * (getattr(loader, "batch_size", None) or examples // batches)
        return used, examples

    def _read(self, loader: Any, option: str) -> tuple[int, int]:
        limit, deadline = getattr(self._trainer, option), monotonic() + COUNT_SECONDS_MAX
        batches = examples = 0
        for batch in islice(loader, limit if isinstance(limit, int) else None):
            size = getattr(loader, "batch_size", None) or 1
            with suppress(self._library.utilities.exceptions.MisconfigurationException):
                size = self._library.utilities.data.extract_batch_size(batch)
            batches, examples = batches + 1, examples + size
            if monotonic() > deadline:
                raise TaskError(
                    "a loader has no length, and is too long to count: give its data set a "
                    f'__len__, or set trainer_options = {{"{option}": 100}} in the task'
                ).data_free()
        return batches, examples


@dataclass(frozen=True, slots=True)
class _Combined:
    """The batches of a ``CombinedLoader``, without their indices."""

    loader: Any

    def __iter__(self) -> Iterator[Batch]:
        return (batch for batch, _, _ in self.loader)


def _check_loader(loader: object) -> None:
    is_examples = isinstance(loader, Dataset) and not isinstance(loader, IterableDataset)
    is_value = isinstance(loader, str) or hasattr(loader, "shape")
    if is_examples or is_value or not isinstance(loader, Iterable) or hasattr(loader, "gi_frame"):
        raise TaskError(
            f"data gave {type(loader).__name__} in place of a DataLoader: return a "
            "LightningDataModule, or a pair of training and validation DataLoaders"
        ).data_free()


def _length(loader: Any) -> tuple[int, int] | None:
    """Return a loader's batches and examples, or None if only reading it can tell."""
    if not isinstance(loader, DataLoader):
        return None
    is_sampled = loader.batch_size and not isinstance(loader.dataset, IterableDataset)
    examples: Any = loader.sampler if is_sampled else loader.dataset
    try:
        return len(loader), len(examples) if len(loader) else 0
    except TypeError, NotImplementedError:
        return None
