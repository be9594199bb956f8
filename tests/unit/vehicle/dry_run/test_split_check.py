"""The dry run names a split that changes at an ignition, and no other use of random numbers."""

import re
import sys

import pytest

from hetertrain import Node
from hetertrain._sandbox.dry_run import DryRun, run_dry_here
from hetertrain_lab.trial.process_state import importable
from hetertrain_vehicle.dry_run.stages import run_stages
from tests.support.tasks.splits import AUGMENTED, KEPT, table, write_task

RESTART, EACH_CALL = "the split is not the same after a restart", "evaluate draws a new split"
OTHER = "evaluate draws another split than training does"
UNSEEDED = "cut(rows, np.random.default_rng().permutation(len(rows)))"
GLOBAL = "cut(rows, np.random.permutation(len(rows)))"
CACHED = """
@cache
def order(count):
    return np.random.default_rng().permutation(count)
"""
YIELDS = """
    def train_batches(self, node):
        training = split(node)[0]
        while True:
            yield from DataLoader(training, 16, shuffle=True)
"""
DRAWS_FIRST = """
    def train_batches(self, node):
        np.random.rand(500)
        return DataLoader(split(node)[0], 16, shuffle=True)
"""
ALSO_TRAINING_LOSS = """
    def evaluate(self, model, node):
        samples = [part[torch.randperm(len(part))[:50]] for part in split(node)[::-1]]
        return dict(zip(("mae", "training_mae"), (self.error(model, each) for each in samples)))
"""


@pytest.fixture
def warnings_of(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "path", list(sys.path))

    def dry_run(split, more="", levels=0):
        table(levels=levels).to_csv(tmp_path / "data.csv")
        node = Node(id="car", data_directory=tmp_path, seed=3)
        with importable(write_task(tmp_path, split, more)) as task:
            plan = DryRun(task=task, code=None, scratch=tmp_path / "s", node=node, exports=False)
            found = run_dry_here(plan, run_stages)
        assert not found.failure
        return found.findings

    return dry_run


CHANGING = {
    "unseeded": (UNSEEDED, KEPT, RESTART),
    "unseeded at each call": (UNSEEDED, "", EACH_CALL),
    "cached": ("cut(rows, order(len(rows)))", CACHED, RESTART),
    "at import": ("cut(rows, ORDER)", "\nORDER = random.Random().sample(range(400), 400)", RESTART),
    "time": ("train_test_split(rows, random_state=int(time.time()))", KEPT, RESTART),
    "uuid": ("cut(rows, np.argsort([uuid.uuid4().hex for _ in rows]))", KEPT, RESTART),
    "order_seed": ("train_test_split(rows, random_state=node.order_seed)", "", RESTART),
    "scaled": (f"scaled(*{UNSEEDED})", KEPT, RESTART),
    "augmented": (UNSEEDED, KEPT + AUGMENTED, RESTART),
    "in a generator": (GLOBAL, YIELDS, "in a train_batches that yields"),
    "after other draws": (GLOBAL, DRAWS_FIRST, OTHER),
}


@pytest.mark.variations
@pytest.mark.parametrize("case", CHANGING)
def test_a_split_that_leaks_held_out_rows_is_named_with_its_remedy(case, warnings_of):
    split, more, cause = CHANGING[case]
    (finding,) = warnings_of(split, more)
    assert cause in str(finding)
    assert re.search(r"\d+ of (its )?100 .*is_held_out", str(finding))
    assert finding.is_error == (case != "augmented")  # Its rows cannot be recognised.


WINDOWS = "[part[np.random.default_rng().integers(len(part), size=90)] for part in cut(rows)]"
SHUFFLED = "[part[np.random.default_rng().permutation(len(part))] for part in cut(rows)]"
NOISY = (
    "[p + torch.tensor(np.random.default_rng().normal(size=p.shape)).float() for p in cut(rows)]"
)
SOUND = {
    "global generator": (GLOBAL, ""),
    "global generator, augmented": (GLOBAL, AUGMENTED),
    "by trip, in a generator": ("by_trip(rows)", YIELDS),
    "shuffled": (SHUFFLED, KEPT),
    "shuffled and augmented": (SHUFFLED, AUGMENTED),
    "windows": (WINDOWS, ""),
    "kept windows": (WINDOWS, KEPT),
    "kept windows, augmented": (WINDOWS, KEPT + AUGMENTED),
    "noise on both sides": (NOISY, KEPT),
    "a training loss too": ("cut(rows)", ALSO_TRAINING_LOSS),
    "rows that repeat": (WINDOWS, "", 12),
}


@pytest.mark.variations
@pytest.mark.parametrize("case", SOUND)
def test_shuffling_augmentation_and_random_windows_get_no_warning(case, warnings_of):
    assert warnings_of(*SOUND[case]) == ()


def test_a_sound_task_is_not_started_again(warnings_of, tmp_path):
    counted = """
    def __init__(self):
        self.noise = np.random.default_rng()

    def loss(self, model, batch):
        return self.error(model, batch + self.noise.normal())

    def train_batches(self, node):
        began = time.time()
        with open(node.data_directory / "starts", "a") as file:
            print(node.start, file=file)
        return DataLoader(split(node)[0], 16, shuffle=True)
    """
    warnings_of(GLOBAL, counted)
    assert (tmp_path / "starts").read_text().split() == ["1", "2"]
