"""FLARE's recipes in virtual time, without FLARE: to choose the recipe and its settings."""

from __future__ import annotations

import bz2
import heapq
from collections.abc import Iterator
from math import ceil, log, log2, sqrt

import numpy as np

from hetertrain_bench.baselines.server import StepRule
from hetertrain_bench.rivals.course import Course, Finish, Referee, Setting, server_of
from hetertrain_bench.rivals.learner import Floats, tensors

ENVELOPE_BYTES, ROUND_OVERHEAD_SECONDS = 10_000, 0.25
"""What real FLARE adds to each transfer of a model, and to each round. Without these costs, a
search would choose rounds that are too short."""
_LEVELS_PER_ROOT = sqrt(32 * log(4) / 0.01)
"""AdaQuant's levels for a tensor, over the root of its range (arXiv:2208.05174)."""

Models = Iterator[tuple[float, Floats]]
"""Global models, each after the seconds at which it is made."""


def flare(course: Course, setting: Setting, seed: int, seconds_max: float) -> Finish:
    """Run until the target is reached, or give up at ``seconds_max``. Bytes are not counted."""
    referee = Referee(course)
    with np.errstate(all="ignore"):  # A search tries settings that diverge.
        for seconds, weights in models(course, setting, seed):
            if seconds > seconds_max or not np.isfinite(weights).all():
                break
            if referee.is_finish(weights, seconds):
                return Finish(seconds)
    return Finish()


def models(course: Course, setting: Setting, seed: int) -> Models:
    """Yield a recipe's global models without end."""
    return (_buffered if setting.scheme == "EdgeFedBuff" else _rounds)(course, setting, seed)


def filtered(vector: Floats, bits: float) -> tuple[Floats, int]:
    """Return what arrives through one of ``FLARE_FILTERS``, and the bytes that travel.

    As in FLARE, AdaQuant has no level for a tensor whose range is below 0.000225, and gives NaN.
    """
    if bits != 8 or not np.isfinite(vector).all():
        sent = vector.astype(np.float16 if bits == 16 else np.float32)
        return sent.astype(np.float32), sent.nbytes
    arrived, num_bytes = vector.copy(), 0
    for tensor in tensors(arrived).values():
        low = float(tensor.min())
        if span := float(tensor.max()) - low:
            levels = 2 ** ceil(log2(max(1.0, _LEVELS_PER_ROOT * sqrt(span)))) - 1
            codes = np.rint((tensor.astype(np.float64) - low) / span * levels)
            tensor[:] = low + codes * span / levels
            plain = codes.astype(np.min_scalar_type(levels)).tobytes()
            num_bytes += min(len(plain), len(bz2.compress(plain, 1)))
    return arrived, num_bytes


def step_rule(setting: Setting, number: int) -> StepRule:
    """Return the step of the server of FedOpt or SCAFFOLD in a round, counted from 1."""
    options = setting.server_options
    rate = options.get("server_decay", 1.0) ** (number - 1)
    if setting.scheme == "FedOptAdam":
        beta_1, beta_2 = options["beta_1"], options["beta_2"]
        correction = sqrt(1 - beta_2**number)
        rate *= options["eta"] * correction / (1 - beta_1**number)
        return StepRule(rate, 1 / (1 - beta_1), options["tau"] * correction, beta_2)
    if setting.scheme == "FedOptSGD":
        memory = 1 / (1 - options["server_momentum"])
        return StepRule(rate * options["server_learning_rate"] * memory, memory)
    return StepRule(rate)


class Controls:
    """SCAFFOLD's estimates of each node's gradient, and of the fleet's."""

    def __init__(self, num_nodes: int, size: int) -> None:
        self._own = np.zeros((num_nodes, size), np.float32)

    def corrections(self, shares: Floats) -> Floats:
        """Return what each node adds to its gradients, given the nodes' shares of the mean."""
        return np.asarray(shares @ self._own - self._own, np.float32)

    def update(self, index: int, mean_step: Floats, correction: Floats) -> None:
        """Take a node's mean step in a round, over its learning rate."""
        self._own[index] = -mean_step - correction


def _rounds(course: Course, setting: Setting, seed: int) -> Models:
    """Run FedOpt or SCAFFOLD. The clock starts after the first download."""
    weights, nodes, rate = course.initial(seed), course.nodes, setting.learning_rate
    learners, server = course.learners(rate, seed), server_of(weights)
    steps = [setting.round_steps(node, weights.nbytes) for node in nodes]
    counts = steps if setting.values["by_steps"] else [len(each.labels) for each in learners]
    shares = np.array(counts, np.float32) / np.float32(sum(counts))
    controls = Controls(len(nodes), weights.size) if setting.scheme == "Scaffold" else None
    extra_bytes, seconds = ENVELOPE_BYTES + (weights.nbytes if controls else 0), 0.0
    while True:
        start, down = filtered(weights, setting.values["bits_down"])
        corrections = controls.corrections(shares) if controls else None
        longest = 0.0
        for index, (node, learner) in enumerate(zip(nodes, learners, strict=True)):
            own, pull = start.copy(), None if corrections is None else rate * corrections[index]
            for _ in range(steps[index]):
                learner.step(own)
                if pull is not None:
                    own -= pull
            if controls and corrections is not None:
                controls.update(index, (own - start) / (steps[index] * rate), corrections[index])
            delta, up = filtered(own - start, setting.values["bits_up"])
            server.add(str(index), delta, counts[index])
            sizes = (down, up) if seconds else (up,)
            transfers = sum(node.transfer_seconds(size + extra_bytes) for size in sizes)
            longest = max(longest, steps[index] * node.step_seconds + transfers)
        weights = server.step(step_rule(setting, server.model.version + 1)).vector
        seconds = seconds + longest + ROUND_OVERHEAD_SECONDS
        yield seconds, weights


def _buffered(course: Course, setting: Setting, seed: int) -> Models:
    """Run FedBuff better than FLARE can: without its pauses, and without the models that a real
    client fetches while its device trains.
    """
    weights, values, nodes = course.initial(seed), setting.values, course.nodes
    learners = course.learners(setting.learning_rate, seed)
    down, up = setting.message_bytes(weights.nbytes)
    steps = [setting.round_steps(node, weights.nbytes) for node in nodes]
    busy = [
        n * node.step_seconds + node.transfer_seconds(up)
        for n, node in zip(steps, nodes, strict=True)
    ]
    due = sorted((seconds, index) for index, seconds in enumerate(busy))
    server = server_of(weights)
    bases = [server.model] * len(nodes)
    while True:
        seconds, index = due[0]
        base = bases[index]
        own = base.vector.copy()
        for _ in range(steps[index]):
            learners[index].step(own)
        delta, _ = filtered(own - base.vector, 16)
        lag = (server.model.version + 1 - base.version) * values["staleness_weight"]
        server.add(str(index), delta / np.float32(1 + sqrt(lag)))  # FLARE has its own discount.
        if len(server.senders) >= values["buffer_updates"]:
            yield seconds, server.step(StepRule(values["server_rate"])).vector
        fetch = nodes[index].transfer_seconds(down) if server.model is not base else 0.0
        bases[index] = server.model
        heapq.heapreplace(due, (seconds + fetch + busy[index], index))
