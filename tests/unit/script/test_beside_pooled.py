"""The comparison of a segmenter in turns with pooled training, on generated frames."""

import numpy as np
import pytest
from PIL import Image

from hetertrain.task import Node, make_task
from hetertrain_lab.bench.scale.offline import Cars
from hetertrain_tools.cameras import beside_pooled
from hetertrain_tools.cameras.tasks import DRIVES, VOID, Streets


@pytest.fixture
def frames(tmp_path):
    """Each drive has a bright stripe of its own class on a dark ground, under a void row."""
    random = np.random.default_rng(0)
    for drive in range(DRIVES):
        for part, count in (("train", 8), ("val", 2)):
            folder = tmp_path / f"drive-{drive}" / part
            folder.mkdir(parents=True)
            for index in range(count):
                mask, frame = np.zeros((16, 16), np.uint8), np.zeros((16, 16, 3), np.uint8)
                left = random.integers(8)
                mask[:, left : left + 8], frame[:, left : left + 8, drive] = drive + 1, 255
                mask[0] = VOID
                Image.fromarray(frame).save(folder / f"{index}.jpg")
                Image.fromarray(mask).save(folder / f"{index}.png")
    return tmp_path


@pytest.mark.parametrize("way", ["pooled", "direct"])
def test_both_sides_learn_the_classes_of_all_drives(frames, way):
    case = beside_pooled.streets(frames)
    case = case._replace(fleet=Cars("streets", 6, DRIVES, 2), pooled_steps=60)
    # A model that misses one of the four classes has an error of at least a quarter.
    assert beside_pooled.run(case, way, 1)["error"] < 0.25


def test_the_cars_of_a_gateway_share_a_drive(frames):
    task = make_task(Streets, {"directory": str(frames)})
    for car in range(12):
        node = Node(id=f"car-{car}", labels={"index": str(car), "of": "12"}, seed=0)
        _, masks = next(iter(task.train_batches(node)))
        assert masks.unique().tolist() == [0, car % DRIVES + 1, VOID]


@pytest.mark.parametrize(("lost", "cause"), [("*.jpg", "has no frames"), ("0.png", "0.png")])
def test_missing_files_are_named(frames, capsys, lost, cause):
    for path in list(frames.rglob(lost)):
        path.unlink()
    with pytest.raises(SystemExit, match="2"):
        beside_pooled.main(["--streets", str(frames)])
    assert cause in capsys.readouterr().err
