"""Flower's rounds in virtual time, without Flower: to choose its settings. And a model that all
nodes share, to see how fast the learner can be at all.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterator
from itertools import count
from math import sqrt

import numpy as np

from hetertrain_lab.rivals.course import Course, Finish, Referee, Setting
from hetertrain_lab.rivals.learner import Floats


class Server:
    """What Flower 1.42's FedAvg, FedAvgM and FedAdam make of a round's mean model."""

    def __init__(self, setting: Setting, initial: Floats) -> None:
        self._scheme, self._options = setting.scheme, setting.server_options
        self._weights, self._round = initial, 0
        self._first, self._second = np.zeros_like(initial), np.zeros_like(initial)

    def step(self, mean: Floats) -> Floats:
        """Return the next global model, given the nodes' models averaged by their examples."""
        options, delta = self._options, mean - self._weights
        self._round += 1
        if self._scheme == "FedAvgM":
            self._first = options["server_momentum"] * self._first + delta
            self._weights = self._weights + options["server_learning_rate"] * self._first
        elif self._scheme == "FedAdam":
            beta_1, beta_2 = options["beta_1"], options["beta_2"]
            self._first = beta_1 * self._first + (1 - beta_1) * delta
            self._second = beta_2 * self._second + (1 - beta_2) * delta * delta
            power = self._round + 1  # Flower corrects the bias for one round more than Adam does.
            eta = options["eta"] * sqrt(1 - beta_2**power) / (1 - beta_1**power)
            direction = self._first / (np.sqrt(self._second) + options["tau"])
            self._weights = self._weights + (eta * direction).astype(np.float32)
        else:
            self._weights = mean
        return self._weights


def flower(course: Course, setting: Setting, seed: int, seconds_max: float) -> Finish:
    """Run rounds until the target is reached, or give up at ``seconds_max``."""
    referee = Referee(course)
    for now, weights in _rounds(course, setting, seed, seconds_max):
        if referee.is_finish(weights, now.seconds):
            return now
    return Finish()


def flower_bytes(
    course: Course, setting: Setting, seed: int, seconds_max: float, megabytes_max: float
) -> Finish:
    """As ``flower``, but count only the share of the last round's bytes that the target needed.

    Lean settings take so few rounds that whole ones could not tell most of them apart.
    """
    referee, megabytes, before = Referee(course), 0.0, 0.0
    for now, weights in _rounds(course, setting, seed, seconds_max):
        accuracy = referee.accuracy(weights)
        if accuracy >= course.target:
            share = (course.target - before) / (accuracy - before)
            return Finish(now.seconds, megabytes + share * (now.megabytes - megabytes))
        if now.megabytes >= megabytes_max:
            break
        megabytes, before = now.megabytes, accuracy
    return Finish()


def shared_model(course: Course, setting: Setting, seed: int, seconds_max: float) -> Finish:
    """Let each node's every step act at once on one shared model: no link, no staleness, no
    averaging of nodes.
    """
    weights, referee = course.initial(seed), Referee(course)
    learners = course.learners(setting.learning_rate, seed)
    due = sorted((node.step_seconds, index) for index, node in enumerate(course.nodes))
    while due[0][0] <= seconds_max:
        seconds, index = due[0]
        heapq.heapreplace(due, (seconds + course.nodes[index].step_seconds, index))
        learners[index].step(weights)
        if referee.is_finish(weights, seconds):
            return Finish(seconds, 0.0)
    return Finish()


def _rounds(
    course: Course, setting: Setting, seed: int, seconds_max: float
) -> Iterator[tuple[Finish, Floats]]:
    """Yield the time and bytes so far, and the model, after each round that ends in time."""
    weights, nodes = course.initial(seed), course.nodes
    learners, server = course.learners(setting.learning_rate, seed), Server(setting, weights)
    examples = np.array([len(learner.labels) for learner in learners], np.float32)
    for done in count(1):
        seconds = setting.planned_seconds(nodes, weights.nbytes, done)
        now = Finish(seconds, 2 * len(nodes) * weights.nbytes * done / 1e6)
        if now.seconds > seconds_max or not np.isfinite(weights).all():
            return
        local = np.tile(weights, (len(nodes), 1))
        with np.errstate(all="ignore"):  # A search tries settings that diverge.
            for node, learner, own in zip(nodes, learners, local, strict=True):
                for _ in range(setting.round_steps(node, weights.nbytes)):
                    learner.step(own)
            weights = server.step(examples / examples.sum() @ local)
        yield now, weights
