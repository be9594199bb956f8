"""The task that a user of Lightning subclasses."""

from __future__ import annotations  # `inspect.signature` must work without the late imports.

from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import cached_property
from importlib.util import find_spec
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, SupportsFloat

from hetertrain._task import Batch, Node, Step, Task, build_model
from hetertrain_core.base.errors import TaskError, install_advice

if TYPE_CHECKING:
    import torch
    from torch import nn

    from hetertrain._task.lightning.fit import LightningFit


class LightningTask(Task):
    """A task that trains an unchanged ``LightningModule``. It needs the extra ``lightning``.

    Implement ``model``, which returns the module, and ``data``. Set ``headline_metric`` to a name
    that the module logs during validation. The module must use automatic optimisation with one
    optimiser. A hook that cannot take effect in a fleet raises a ``TaskError`` that names it.

    Example::

        from hetertrain import LightningTask
        from wear import Brakes, Wear

        class WearTask(LightningTask):
            headline_metric, headline_direction = "val/loss", "min"

            def model(self):
                return Wear()

            def data(self, node):
                return Brakes(node.data_directory / "brakes.csv")
    """

    trainer_options: Mapping[str, Any] = MappingProxyType({})
    """Arguments of Lightning's ``Trainer``, such as ``{"max_epochs": 20, "gradient_clip_val": 1}``.
    ``max_epochs`` and ``max_steps`` give a schedule its length, and do not end the job."""
    ignored_hooks: tuple[str, ...] = ()
    """The names of refused hooks that the module can do without, such as ``("on_fit_end",)``."""
    _schedulers: Sequence[object] = ()
    """The node's trainer finds the schedulers here, and lets them continue."""
    _fit: LightningFit | None = None
    """The fit of the node that trains, or else that of the cloud."""

    def __init_subclass__(cls) -> None:
        """Check that the subclass can run.

        Raises:
            TaskError: Lightning is not installed, or the subclass overrides ``loss``.
        """
        super().__init_subclass__()
        if not (find_spec("lightning") or find_spec("pytorch_lightning")):
            text = "LightningTask needs the extra 'lightning'"
            raise TaskError(f"{text}: {install_advice('lightning')}").data_free(text)
        if cls.loss is not LightningTask.loss:
            raise TaskError("a LightningTask trains with training_step: remove the task's loss")

    def data(self, node: Node) -> Any:
        """Return the node's data. This method is called once, and again when the data has changed.

        Args:
            node: the node that trains or evaluates, with its ``data_directory``.

        Returns:
            A ``LightningDataModule``, a pair of training and validation loaders, or a training
            loader alone. With the default, None, the module's own ``train_dataloader`` and
            ``val_dataloader`` are used.

        Raises:
            NoDataError: raise this if the node has no data yet. The vehicle tries again later.
        """

    def train_batches(self, node: Node) -> Iterable[Batch]:
        """Return the training loader of the node's ``data``.

        Args:
            node: the node that trains.
        """
        self._fit = self._fit_of(node)
        return self._fit.data.batches

    def examples(self, node: Node) -> int:
        """Return the number of examples in the node's training loader.

        Args:
            node: the node that trains.
        """
        return self._fit_of(node).data.examples

    def optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        """Return the optimiser of the module's ``configure_optimizers``.

        Args:
            model: the module.
        """
        optimizer, self._schedulers = self._current.configure(model)
        return optimizer

    def loss(self, model: nn.Module, batch: Batch) -> torch.Tensor:
        """Return the loss of the module's ``training_step``, without training or logging.

        Args:
            model: the module.
            batch: an item of the training loader.
        """
        return self._current.loss(model, batch)

    def local_step(
        self,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        batches: Iterator[Batch],
        step: Step,
    ) -> torch.Tensor | float:
        """Run Lightning's training loop for one optimiser step, and return the mean loss.

        Args:
            model: the module.
            optimizer: the module's optimiser, or plain SGD in a private job.
            batches: an endless iterator of batches.
            step: the training progress. Lightning uses its own counters.
        """
        del step
        return self._current.step(model, optimizer, batches)

    def evaluate(self, model: nn.Module, node: Node | None) -> Mapping[str, SupportsFloat]:
        """Run Lightning's validation loop on the node's data, and return what the module logs.

        Args:
            model: the module.
            node: the node that evaluates, or None for the cloud, which has no examples.
        """
        if node is None:
            return {"examples": 0}
        return self._fit_of(node).evaluate(model, self.headline_metric)

    def state_dict(self) -> Mapping[str, Any]:
        """Return Lightning's counters, the optimiser's changed values and the data's state."""
        return self._current.save()

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore the state that ``state_dict`` has returned.

        Args:
            state: a copy of that state.
        """
        self._current.load(state)

    def inputs(self) -> Any:
        """Return the module's ``example_input_array``. Override this if the module has none."""
        return self._current.example()

    def _complete_model(self, model: nn.Module, node: Node | None) -> None:
        from hetertrain._task.lightning.fit import LightningFit

        fit, names = (
            LightningFit(model, self.trainer_options, self.ignored_hooks),
            set(model.state_dict()),
        )
        fit.set_up(node, self.data)
        if node is not None and (built := names ^ set(model.state_dict())):
            self._fit_of(None).require_setup(", ".join(sorted(built)[:3]))
        fit = self._fits.setdefault(_key_of(node), fit)
        if self._fit is None or not self._fit.has_data:
            self._fit = fit

    @cached_property
    def _fits(self) -> dict[object, LightningFit]:
        """The fits by node. None goes stale, because changed data gets a new task object."""
        return {}

    @property
    def _current(self) -> LightningFit:
        return self._fit or self._fit_of(None)

    def _fit_of(self, node: Node | None) -> LightningFit:
        from torch import nn

        from hetertrain._task.device import forked_rng

        if _key_of(node) not in self._fits:
            with forked_rng(nn.Module()):
                build_model(self, node)
        return self._fits[_key_of(node)]


def _key_of(node: Node | None) -> object:
    return node and (node.id, node.data_directory, node.recordings, node.seed)
