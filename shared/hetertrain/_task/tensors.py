"""A task's model as named arrays: which travel, which are frozen, which are personal."""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, cast

import numpy as np

from hetertrain._export.signatures import parameters_of
from hetertrain._task.interface import MODEL_SEED, Node, Task
from hetertrain._task.loading import make_task
from hetertrain_core.base.errors import LayoutError, TaskError
from hetertrain_core.learning.layout import Array, ParameterLayout, check_patterns, matches

if TYPE_CHECKING:
    import torch
    from torch import nn

COUNTERS_MAX = 1024
"""A larger integer buffer is a table or a mask, which training leaves alone."""

FLOAT_BYTES = 4
ALIGNMENT_BYTES = 16
"""The size of the widest number, which is a complex one."""

COMPILED = "_orig_mod."
"""What ``torch.compile`` puts into the names of a module's tensors."""

EXTRA_STATE = "_extra_state"
"""How the name of what a module's ``get_extra_state`` returns ends."""


def build_model(task: Task, node: Node | None, seed: int = MODEL_SEED) -> nn.Module:
    """Build a task's model under ``seed``.

    PyTorch stays seeded afterwards. The generators of Python and NumPy are restored, because the
    caller may draw delays from them that must differ between machines.
    """
    from hetertrain._task.device import forked_rng

    build: Callable[..., nn.Module] = task.model
    with forked_rng(None, seed, restores_torch=False):
        model = build(node) if takes_node(build) else build()
        if isinstance(task, Task):  # Any object with a method ``model`` can build one.
            task._complete_model(model, node)
    return model


def check_model(model: object) -> None:
    """Check the result of a task's ``model``.

    Raises:
        TaskError: the result is no module, or has a lazy layer that has not run yet.
    """
    from torch.nn.parameter import is_lazy

    if not hasattr(model, "state_dict"):
        raise TaskError(
            f"model returned {type(model).__name__}: return one torch.nn.Module"
        ).data_free()
    if lazy := [name for name, tensor in model.state_dict().items() if is_lazy(tensor)]:
        raise TaskError(
            f"a lazy layer has not given {lazy[0]} its shape: pass an example batch through the "
            "model before model returns it"
        ).data_free()


def check_optimizer(task: Task, optimizer: object) -> None:
    """Check the result of a task's ``optimizer``. A wrapper need not derive from ``Optimizer``.

    Raises:
        TaskError: the result lacks a method that the trainer calls.
    """
    needed = ("zero_grad", "step") if type(task).local_step is Task.local_step else ("zero_grad",)
    if isinstance(optimizer, type) or not all(hasattr(optimizer, name) for name in needed):
        advice = ""
        if isinstance(optimizer, dict | list | tuple):
            advice = ". For Lightning's configure_optimizers, subclass hetertrain.LightningTask"
        raise TaskError(
            f"optimizer returned {type(optimizer).__name__}: return one torch.optim.Optimizer. "
            "Keep a scheduler or a second optimiser as an attribute of the task, and step it in "
            "local_step" + advice
        ).data_free()


def takes_node(build: Callable[..., object]) -> bool:
    """Tell ``model(self, node)`` from ``model(self)`` and from ``model(self, width=32)``."""
    first = next(iter(parameters_of(build).values()), None)
    if first is None or first.kind in (first.KEYWORD_ONLY, first.VAR_KEYWORD):
        return False
    return first.name == "node" or first.default is first.empty or first.default is None


def frozen_of(task: Task, model: nn.Module) -> dict[str, tuple[float, ...]]:
    """Return fingerprints of the tensors that must be the same everywhere and do not travel.

    Of those in ``local``, these are the floats in the ``state_dict`` that training leaves alone.
    """
    from hetertrain_core.protocol.description import fingerprint

    exempt = {p.name for p in unchecked_layout(task, model).places if p.role.travels}
    exempt.update(personal_of(task, model))
    state = state_of(model)
    found = {}
    for name, value in (_outside_state(model) | state).items():
        is_array = isinstance(value, np.ndarray)
        if name in exempt or not (is_array or _has_memory(name, value)):
            continue
        if not matches(name, task.local) or (name in state and value.is_floating_point()):
            found[name] = fingerprint(value if is_array else StateArrays({name: value})[name])
    return found


def _has_memory(name: str, value: Any) -> bool:
    """Tell a plain tensor from a subclass that wraps others, as quantised weights do."""
    import torch

    return type(value) in (torch.Tensor, torch.nn.Parameter) and is_plain(name, value)


def _outside_state(model: nn.Module) -> dict[str, Any]:
    """Return the buffers, and the tensors and arrays that modules hold as plain attributes: a
    ``state_dict`` may lack them, but an exported model computes with them.
    """
    import torch

    def memory(tensor: torch.Tensor) -> int:
        return tensor.untyped_storage().data_ptr() if _has_memory("", tensor) else 0

    registered = {0, *map(memory, (*model.parameters(), *model.buffers()))}
    found: dict[str, Any] = {name: each.detach() for name, each in model.named_buffers()}
    for prefix, module in model.named_modules():
        for key, value in vars(module).items():
            if key == "_example_input_array":  # Lightning's example is often random.
                continue
            name = f"{prefix}.{key}" if prefix else key
            if isinstance(value, np.ndarray) and value.dtype.kind in "biuf":
                found[name] = value
            # A view or a function of weights changes with them.
            elif (
                isinstance(value, torch.Tensor)
                and value.is_leaf
                and memory(value) not in registered
            ):
                found[name] = value.detach()
    return {name.replace(COMPILED, ""): value for name, value in found.items()}


def personal_of(task: Task, model: nn.Module) -> list[str]:
    """Name the ``local`` tensors that training changes, so that each node has its own values."""
    _, fixed = _untrained(task, model)
    arrays = read_tensors(model)
    return [
        name
        for name, tensor in state_of(model).items()
        if matches(name, task.local) and name not in fixed and is_plain(name, tensor)
        if arrays[name].dtype.kind in "fc" and not _is_constant(arrays[name])
    ]


def read_tensors(model: nn.Module) -> Mapping[str, Array]:
    """Return a module's state as arrays by name, to read only. An array is made when it is asked
    for: a view of the module's memory where numpy can have one, else a copy.
    """
    return StateArrays(state_of(model))


class StateArrays(Mapping[str, Array]):
    """Tensors by name, each made an array when it is asked for."""

    def __init__(self, state: Mapping[str, Any]) -> None:
        self._state = state

    def __getitem__(self, name: str) -> Array:
        tensor = self._state[name]
        if tensor.is_floating_point() and tensor.element_size() < FLOAT_BYTES:
            tensor = tensor.float()  # Numpy has no bfloat16.
        array: Array = tensor.cpu().numpy()
        return array

    def __iter__(self) -> Iterator[str]:
        return iter(self._state)

    def __len__(self) -> int:
        return len(self._state)


def fetch_tensors(model: nn.Module, names: Collection[str]) -> Mapping[str, Array]:
    """Return ``read_tensors``, after copying the named tensors from their device all at once."""
    import torch

    state = state_of(model)
    remote = {n: each for n, each in state.items() if n in names and not each.is_cpu}
    if remote:
        for (name, tensor), staged in zip(remote.items(), _staging(remote.values()), strict=True):
            state[name] = staged.copy_(tensor, non_blocking=True)
        for device in {each.device for each in remote.values()}:
            torch.get_device_module(device).synchronize(device)
    return StateArrays(state)


def write_tensors(model: nn.Module, tensors: Mapping[str, Array]) -> None:
    """Copy arrays into a module's state in place, wherever it lies; tensors that are not named stay
    as they are.
    """
    import torch  # Whoever has a module has it loaded.

    written = {name: each for name, each in state_of(model).items() if name in tensors}
    staging = iter(_staging([each for each in written.values() if not each.is_cpu]))
    with torch.no_grad():
        for name, tensor in written.items():
            array = np.asarray(tensors[name])
            # PyTorch cannot share the memory of a read-only array.
            source = torch.from_numpy(array if array.flags.carray else array.copy())
            if tensor.is_cpu:
                tensor.copy_(source)
            else:
                tensor.copy_(next(staging).copy_(source), non_blocking=True)


def _staging(tensors: Collection[torch.Tensor]) -> list[torch.Tensor]:
    """Return an empty twin on the CPU for each tensor of a device, all in one pinned vector.

    A device copies to and from pinned memory without making the CPU wait for each tensor. PyTorch
    reuses that memory once those copies have ended.
    """
    import torch

    if not tensors:
        return []
    sizes = [-(-each.nbytes // ALIGNMENT_BYTES) * ALIGNMENT_BYTES for each in tensors]
    is_pinned = any(each.is_cuda for each in tensors)
    # A task may have changed the default device.
    whole = torch.empty(sum(sizes), dtype=torch.uint8, device="cpu", pin_memory=is_pinned)
    parts = torch.split(whole, sizes)
    return [
        part[: each.nbytes].view(each.dtype).view(each.shape)
        for part, each in zip(parts, tensors, strict=True)
    ]


def layout_of(task: Task, model: nn.Module) -> ParameterLayout:
    """Return the layout of a model that its task has just built.

    Raises:
        LayoutError: a tensor cannot be merged, and is not named in the task's ``local``; or a
            pattern of ``local`` or ``shared`` matches nothing.
    """
    layout = unchecked_layout(task, model)
    names = [*state_of(model), *_outside_state(model)]
    check_patterns("local", task.local, names)
    check_patterns("shared", tuple(task.shared), names)
    return layout


def job_layout_of(task_class: type[Task]) -> ParameterLayout | None:
    """Return the layout of ``model(None)``, for the shapes of its ``local`` tensors. None: a node's
    own must do, because they cannot differ, or because that model needs the cloud's files.
    """
    try:
        task = make_task(task_class, {})
        if task.local and takes_node(task.model):
            return layout_of(task, build_model(task, None))
    except Exception:  # A fault of the task shows when the node builds its own model.
        return None
    return None


def unchecked_layout(task: Task, model: nn.Module) -> ParameterLayout:
    """Return a layout although a pattern matches nothing: a stored model must still load."""
    check_model(model)
    for what, patterns in (("local", task.local), ("shared", task.shared)):
        if isinstance(patterns, str) and patterns != "*":
            check_patterns(what, patterns, ())
    state, arrays = state_of(model), read_tensors(model)
    named = model.named_parameters(remove_duplicate=False)
    parameters = {name.replace(COMPILED, "") for name, _ in named}
    plain = {name: value for name, value in state.items() if is_plain(name, value)}
    travelling = [n for n in plain if matches(n, task.shared) and not matches(n, task.local)]
    buffers = [name for name in travelling if name not in parameters]
    constants = {name: np.array(arrays[name]) for name in buffers if _is_constant(arrays[name])}
    outlines = {name: _outline(plain.get(name)) for name in state}
    tied = _tied_names(model, state)
    layout = ParameterLayout.of(outlines, parameters, task.local, constants, tied, task.shared)
    if not layout.size:
        raise LayoutError(f"the model has no weight that the task shares: {', '.join(task.shared)}")
    return layout


def freeze(task: Task, model: nn.Module) -> tuple[list[nn.Module], set[str]]:
    """Freeze what the task neither shares nor names in ``local``. Return the modules whose
    statistics must not change either, and the names of all frozen tensors.
    """
    modules, names = _untrained(task, model)
    for name, parameter in model.named_parameters(remove_duplicate=False):
        if name.replace(COMPILED, "") in names:
            parameter.requires_grad_(False)
    return modules, names


def _untrained(task: Task, model: nn.Module) -> tuple[list[nn.Module], set[str]]:
    """Return what ``freeze`` does, without changing the model."""
    trained = (*task.shared, *task.local)
    named = model.named_parameters(remove_duplicate=False)
    # A tied parameter is frozen under all of its names if one of them is not trained.
    fixed = {
        id(parameter)
        for name, parameter in named
        if not parameter.requires_grad or not matches(name.replace(COMPILED, ""), trained)
    }
    modules, names = [], set()
    for prefix, module in model.named_modules(remove_duplicate=False):
        own = dict(module.named_parameters(prefix, recurse=False, remove_duplicate=False))
        frozen = {name for name, parameter in own.items() if id(parameter) in fixed}
        buffers = {name for name, _ in module.named_buffers(prefix, recurse=False)}
        is_trained = any(matches(name.replace(COMPILED, ""), trained) for name in buffers)
        if buffers and len(frozen) == len(own) and (own or not is_trained):
            frozen |= buffers
            if next(module.children(), None) is None:  # Only such have statistics, as BatchNorm.
                modules.append(module)
        names |= {name.replace(COMPILED, "") for name in frozen}
    return modules, names


def state_of(model: nn.Module) -> dict[str, Any]:
    """Return a module's tensors, and what else its files have, by the names of the plain module."""
    return {name.replace(COMPILED, ""): value for name, value in model.state_dict().items()}


def is_plain(name: str, value: Any) -> bool:
    """Tell whether a value of a module's state is a tensor that numpy can have."""
    import torch

    is_extra = name.endswith(EXTRA_STATE) or not isinstance(value, torch.Tensor)
    return not is_extra and value.layout is torch.strided and not value.is_quantized


def _outline(tensor: torch.Tensor | None) -> Array:
    """Return an array that has a tensor's shape and kind of number, and no memory."""
    if tensor is None:
        return np.zeros((), object)
    name = "float32" if tensor.is_floating_point() else str(tensor.dtype).removeprefix("torch.")
    return np.broadcast_to(np.zeros((), name), tensor.shape)


def _is_constant(array: Array) -> bool:
    """Tell whether a buffer is one that every node builds and none changes. Such are masks: with
    infinity there is no mean.
    """
    if np.issubdtype(array.dtype, np.floating):
        return not np.isfinite(cast("Any", array)).all()
    return not np.issubdtype(array.dtype, np.complexfloating) and array.size > COUNTERS_MAX


def _tied_names(model: nn.Module, names: Iterable[str]) -> dict[str, str]:
    """Return the first of ``names`` for each tensor that has several, by the others.

    Modules share parameters, and what a shared module has. That two tensors have one memory says
    less: on a graphics card each has its own, and a layout must be the same on all devices.
    """
    tensors: dict[str, object] = {}
    for prefix, module in model.named_modules(remove_duplicate=False):
        own = module.named_parameters(prefix, recurse=False, remove_duplicate=False)
        tensors |= {name: id(parameter) for name, parameter in own}
        buffers = module.named_buffers(prefix, recurse=False, remove_duplicate=False)
        tensors |= {name: (id(module), name.removeprefix(prefix)) for name, _ in buffers}
    plain = {name.replace(COMPILED, ""): tensor for name, tensor in tensors.items()}
    first: dict[object, str] = {}
    tied = {}
    for name in names:
        tensor = plain.get(name, name)
        if first.setdefault(tensor, name) != name:
            tied[name] = first[tensor]
    return tied


def check_node_model(layout: ParameterLayout, job: ParameterLayout) -> None:
    """Compare a trainer's layout with that of ``model(None)``.

    Raises:
        TaskError: naming the first tensor that differs.
    """
    from hetertrain_core.protocol.description import ModelDescription

    if why := ModelDescription(job).mismatch(layout, adapts=False):
        raise TaskError(
            f"model(node) has other tensor names or shapes than model(None): {why}. Build the same "
            "ones everywhere; only the shapes of those in 'local' may differ"
        ).data_free()


def check_tensors(layout: ParameterLayout, usual: ParameterLayout) -> None:
    """Compare a model's layout with the one that it has by default.

    Raises:
        TaskError: parameters change it.
    """
    if layout.digest != usual.digest:
        raise TaskError(
            "with these parameters the model has other tensors, which the fleet cannot merge. Set "
            "them together with the code: give job create or job change the flag --task, and "
            "--initial-model job:NAME to keep what a job has learnt. The shapes of a node's own "
            "'local' tensors may not depend on parameters"
        )
