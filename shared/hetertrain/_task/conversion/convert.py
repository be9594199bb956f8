"""Loads an older model's weights into a task's model, and converts those that do not fit."""

import json
from dataclasses import replace
from pathlib import Path

import torch
from torch import nn

from hetertrain._task.conversion.doubts import declared_axes
from hetertrain._task.conversion.growing import Growth
from hetertrain._task.conversion.matching import match_tensors, with_branches_moved
from hetertrain._task.conversion.probe import probing
from hetertrain._task.conversion.report import HOOK, Conversion, refusal
from hetertrain._task.interface import Task
from hetertrain._task.names import CONVERTS_KEY, declared_names, recorded_names
from hetertrain._task.tensors import StateArrays
from hetertrain._task.weights import FROZEN_KEY, load_start, read_start
from hetertrain_core.learning.layout import ParameterLayout


def start_from(task: Task, model: nn.Module, layout: ParameterLayout, file: Path) -> Conversion:
    """Load a safetensors file into a model that its task has just built, with this ``layout``.

    This runs the task's code, and needs no data.

    Raises:
        TaskError: the file cannot be read, or its tensors cannot be matched without a guess. The
            task's own exceptions pass.
    """
    arrays, metadata = read_start(file)
    old = {name: torch.from_numpy(each) for name, each in arrays.items()}
    before, now, notes = recorded_names(metadata), declared_names(task), []
    tensors, axes = old, dict[str, tuple[str | None, ...]]()
    if type(task).convert_weights is not Task.convert_weights:
        state = {place.name: place.shape for place in layout.places}
        fits = now.repeat(before) and all(state.get(n) == each.shape for n, each in old.items())
        if not (fits and CONVERTS_KEY in metadata):  # It would be converted a second time.
            task.convert_weights(given := before.old_model(dict(old)))
            before, tensors, axes = declared_names(given), given.tensors, given.axes
            notes.append(f"{HOOK} has run first; the other lines are about its result")
    if changes := now.changes(before):
        remedy = f"Undo that, or rescale the weights if they need it, and end {HOOK} with"
        raise refusal("; ".join(changes), f"{remedy}: {'; '.join(changes.values())}")
    match = match_tensors(task, model, layout, tensors)
    is_changed = match.is_resized or now.differ_from(before)
    if match.fits and not is_changed:
        tensors, found = match.old | match.local, Conversion(outputs="all tensors fit as they are")
    elif (inputs := task.inputs()) is not None:
        with probing(model, inputs) as probe:
            moved, kinds = with_branches_moved(probe, tensors, before, now)
            if kinds:
                match = replace(match_tensors(task, model, layout, moved), unmoved=match.old)
                remaining, match.branches = set(map(id, moved.values())), kinds
                match.dropped += [n for n, each in tensors.items() if id(each) not in remaining]
                notes.append(f"the layers for single {' and '.join(kinds)} have moved with them")
            growth = Growth(task, probe, match, json.loads(metadata.get(FROZEN_KEY, "{}")))
            tensors, found = growth.run(before, now, declared_axes(axes, match))
    elif is_changed:
        problem = "its shapes or names differ, and a conversion must run the model"
        raise refusal(problem, "Let the task's inputs() return an example input")
    else:
        tensors = {name: match.state[name] for name in match.new} | match.old
        found = Conversion(outputs="not compared, because the task has no inputs()")
    load_start(task, model, layout, StateArrays(tensors), file)
    listed = {
        "kept": tuple(name for name in match.old if name not in found.filled),
        "new": match.new,
        "is_grown": found.is_grown or bool(match.new),
        "dropped": (*match.dropped, *match.local),
        "notes": tuple(dict.fromkeys((*notes, *match.notes, *found.notes))),
    }
    return found.model_copy(update=listed)
