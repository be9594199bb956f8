"""Flower's rounds in virtual time, without Flower: to choose its settings. And a model that all
nodes share, to see how fast the learner can be at all.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterator
from itertools import count
from math import sqrt

import numpy as np

from hetertrain_bench.baselines.server import StepRule
from hetertrain_bench.rivals.course import Course, Finish, Referee, Setting, server_of
from hetertrain_bench.rivals.learner import Floats


def step_rule(setting: Setting, number: int) -> StepRule:
    """Return the step of Flower 1.42's FedAvg, FedAvgM or FedAdam in a round, counted from 1."""
    options = setting.server_options
    if setting.scheme == "FedAvgM":
        memory = 1 / (1 - options["server_momentum"])
        return StepRule(options["server_learning_rate"] * memory, memory)
    if setting.scheme == "FedAdam":
        beta_1, beta_2 = options["beta_1"], options["beta_2"]
        power = number + 1  # Flower corrects the bias for one round more than Adam does.
        rate = options["eta"] * sqrt(1 - beta_2**power) / (1 - beta_1**power)
        return StepRule(rate, 1 / (1 - beta_1), options["tau"], beta_2)
    return StepRule()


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
    server, nodes = server_of(course.initial(seed)), course.nodes
    learners, weights = course.learners(setting.learning_rate, seed), server.model.vector
    for done in count(1):
        seconds = setting.planned_seconds(nodes, weights.nbytes, done)
        now = Finish(seconds, 2 * len(nodes) * weights.nbytes * done / 1e6)
        if now.seconds > seconds_max or not np.isfinite(weights).all():
            return
        with np.errstate(all="ignore"):  # A search tries settings that diverge.
            for index, (node, learner) in enumerate(zip(nodes, learners, strict=True)):
                own = weights.copy()
                for _ in range(setting.round_steps(node, weights.nbytes)):
                    learner.step(own)
                server.add(str(index), own - weights, len(learner.labels))
            weights = server.step(step_rule(setting, done)).vector
        yield now, weights
