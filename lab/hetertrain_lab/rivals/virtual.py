"""The race in virtual time, without a framework: to choose Flower's settings, and to see how fast
the learner can be at all.
"""

from __future__ import annotations

import heapq
from itertools import count
from math import inf

import numpy as np

from hetertrain_lab.rivals.course import Course, Finish, Referee, Work
from hetertrain_lab.rivals.learner import Learner


def fedavg(
    course: Course, work: Work, rate: float, seed: int, *, seconds_max: float, best: Finish
) -> Finish:
    """Run FedAvg with dense messages; give up once it is behind ``best`` in time and in bytes."""
    weights, learners, referee = (
        course.initial(seed),
        _learners(course, rate, seed),
        Referee(course),
    )
    steps = [work.steps(node, weights.nbytes) for node in course.nodes]
    training = np.array([node.step_seconds for node in course.nodes]) * steps
    transfer = np.array([8 * weights.nbytes / node.bits_per_second for node in course.nodes])
    examples = np.array([len(learner.labels) for learner in learners], np.float32)
    # The clock starts after the first download.
    first, later = float((training + transfer).max()), float((training + 2 * transfer).max())
    for rounds in count(1):
        now = Finish(first + (rounds - 1) * later, 2 * len(steps) * weights.nbytes * rounds / 1e6)
        is_behind = now.seconds > best.seconds and now.megabytes >= best.megabytes
        if is_behind or now.seconds > seconds_max:
            break
        local = np.tile(weights, (len(steps), 1))
        for learner, own, num_steps in zip(learners, local, steps, strict=True):
            for _ in range(num_steps):
                learner.step(own)
        weights = examples / examples.sum() @ local
        if referee.is_finish(weights, now.seconds):
            return now
    return Finish()


def shared_model(course: Course, rate: float, seed: int, seconds_max: float) -> float:
    """Return the seconds to the target, or infinity, if each node's every step acted at once on one
    shared model: no link, no staleness, no averaging of nodes.
    """
    weights, learners, referee = (
        course.initial(seed),
        _learners(course, rate, seed),
        Referee(course),
    )
    due = sorted((node.step_seconds, index) for index, node in enumerate(course.nodes))
    while due[0][0] <= seconds_max:
        seconds, index = due[0]
        heapq.heapreplace(due, (seconds + course.nodes[index].step_seconds, index))
        learners[index].step(weights)
        if referee.is_finish(weights, seconds):
            return seconds
    return inf


def _learners(course: Course, rate: float, seed: int) -> list[Learner]:
    return [Learner(share, rate, (seed, i)) for i, share in enumerate(course.shares(seed))]
