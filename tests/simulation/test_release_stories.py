"""Releases hold their invariants under faults, and the simulation notices planted bugs."""

from __future__ import annotations

import inspect
import sys
import textwrap
from collections import Counter

import pytest

from hetertrain_cloud.control.releases.rollout import assigned_releases, rollout
from hetertrain_cloud.control.releases.rollout.stage_tally import RolloutStage
from hetertrain_core.releases.canary.canary_period import CanaryPeriod
from hetertrain_core.releases.files.downloads import Downloads
from hetertrain_lab.sim.stories.releases.story import simulate_releases
from hetertrain_vehicle.releases.installation import Installation
from hetertrain_vehicle.releases.model_slot import ModelSlot
from hetertrain_vehicle.releases.releases import Releases

# The function, its text before and after, the invariant that breaks, and a seed that shows it.
BUGS = [
    (Installation, "_kept", "= self._ways_back()", "= []", "had a working model", 16),
    (
        Installation,
        "_target",
        "if self._is_working(current):",
        "if order and not order.offer:\n        return ''\n    if self._is_working(current):",
        "rollback removes",
        0,
    ),
    (Installation, "refusal_of", "if stays and", "if False and", "older model", 74),
    (
        Installation,
        "take",
        "known = self.progress.recalled",
        "known = self.progress.recalled = []",
        "never returns",
        285,
    ),
    (Installation, "_due", "elif not refusal and", "elif", "owner's rule", 2),
    (Installation, "_due", "if self._is_fresh", "if True", "only a whole model", 9),
    (Installation, "_due", "yield Delete(needless)", "pass", "bounded room", 0),
    (Installation, "to_install", "in self.disk.whole", "in self.disk.folders", "is repaired", 13),
    (Installation, "_due", "yield SwitchShadow", "yield Switch", "never activated", 9),
    (CanaryPeriod, "_add", "elif name == watched", "elif False", "only good models", 0),
    (CanaryPeriod, "judge", " and is_recent", "", "only good models", 3),
    (CanaryPeriod, "judge", "OVERDUE_FACTOR", "1e9", "unnoticed", 4),
    (Releases, "_measure", "return machine.is_saved", "return True", "only good models", 199),
    (Releases, "_perform", "(HetertrainError, OSError)", "HetertrainError", "always starts", 6),
    (ModelSlot, "_assemble", "sync(path)", "pass", "power cut leaves", 0),
    (
        ModelSlot,
        "choose",
        "draft.symlink_to",
        "(self.folder / link).unlink(True); draft.symlink_to",
        "rollback removes",
        76,
    ),
    (Downloads, "_resume", "st_size - 1", "st_size", "next release reaches", 48),
    (rollout, "hear", "dict(records)", "dict(records) if is_online else {}", "durable", 0),
    (rollout, "step", "not in OFFERED", "!= Phase.ROLLING_OUT", "after completion", 52),
    (RolloutStage, "__init__", "bool(each.is_good)", "True", "silence completes", 0),
    (
        RolloutStage,
        "verdicts_needed",
        "quorum - num_failed",
        "self.rollout.vehicles_min",
        "release completes",
        0,
    ),
    (rollout, "_wait", "is_stalled=", "is_stalled=False if True else ", "raises an alert", 4),
    (
        assigned_releases,
        "assigned_releases",
        "_recall(order, rollout, labels, record)",
        "pass",
        "rollback reaches",
        2,
    ),
]


def plant(monkeypatch, owner, name, before, after):
    function = getattr(owner, name)
    source, made = textwrap.dedent(inspect.getsource(function)), {}
    assert before in source
    exec(source.replace(before, after, 1), vars(sys.modules[function.__module__]), made)
    monkeypatch.setattr(owner, name, made[name])


@pytest.mark.slow
def test_releases_hold_their_invariants_under_all_faults():
    counts = sum(map(simulate_releases, range(12)), Counter())
    assert counts.keys() >= {
        *("power cuts between disk effects", "writes to a full disk", "flipped bits"),
        *("releases during a trial", "late enrolments", "restores", "automatic take-backs"),
        *("shadows in cars", "ticks with a superseded release"),
    }


@pytest.mark.slow
def test_a_seed_tells_the_same_story_again():
    assert simulate_releases(3) == simulate_releases(3)


@pytest.mark.slow
@pytest.mark.variations
@pytest.mark.parametrize("bug", BUGS, ids=lambda bug: f"{bug[1]}: {bug[4]}")
def test_a_planted_bug_breaks_its_invariant(monkeypatch, bug):
    *change, invariant, first = bug
    plant(monkeypatch, *change)
    for seed in range(first, first + 300):  # Any change of the code changes a seed's story.
        try:
            simulate_releases(seed)
        except AssertionError as error:
            if invariant in str(error):
                sys.stdout.write(f"caught by seed {seed}\n")
                return
    pytest.fail("no story has noticed it")
