"""The energy example, on generated logs in the form of the Vehicle Energy Dataset."""

import runpy
from pathlib import Path

import onnxruntime
import pandas as pd
import pytest

from hetertrain import Node, read_table
from tests.support.paths import ROOT
from tests.support.tasks.inspected import warnings_of

EXAMPLE = ROOT / "examples" / "energy"
ENERGY = runpy.run_path(str(EXAMPLE / "energy.py"))
SCRIPT = runpy.run_path(str(EXAMPLE / "make_table.py"))


def car(folder: Path, power: str, trips: tuple[int, ...]) -> Node:
    """Make the table of four-minute trips: the third has a gap, and in the last the engine runs."""
    download = folder / "VED"
    download.mkdir()
    for name, kind in (("ICE&HEV", "Vehicle Type"), ("PHEV&EV", "EngineType")):
        (download / f"VED_Static_Data_{name}.csv").write_text(
            f"VehId,{kind},Engine Configuration & Displacement,Generalized_Weight\n"
            "1,HEV,4-FI 2.0L,NO DATA\n2,HEV,4-FI 2.4L,3500\n"
        )
    samples = [
        (2, trip, 1000 * second, 36 * (second >= 10), None, 14.7 * 0.745, second // 180, -10, 360)
        for trip in trips
        for second in (*range(130), *range(140, 250))
    ]
    pd.DataFrame(samples, columns=list(SCRIPT["SIGNALS"])).to_csv(download / "VED_1_week.csv")
    SCRIPT["main"]([power, str(download), str(folder / "minutes.csv")])
    return Node(id="car", data_directory=folder)


@pytest.mark.parametrize(("power", "minutes"), [("fuel", [0, 1, 3]), ("electric", [0, 1])])
def test_the_script_sums_complete_minutes(tmp_path: Path, power: str, minutes: list[int]) -> None:
    car(tmp_path, power, (1,))
    rows = read_table(tmp_path / "minutes.csv")
    names = ("weight_kg", "metres", "standing_s", "gain_j_kg", SCRIPT["TARGETS"][power])
    assert [row.number("minute") for row in rows] == minutes
    assert [rows[0].number(name) for name in names] == [1588, 500, 10, 50, 60]


@pytest.mark.parametrize("trips", [(1, 2), (5, 10)])
def test_a_car_with_four_rows_trains_on_all_of_them(tmp_path: Path, trips: tuple[int, ...]) -> None:
    task, node = ENERGY["Energy"](), car(tmp_path, "electric", trips)
    model = task.model(node)
    assert task.examples(node) == 4
    assert task.loss(model, next(iter(task.train_batches(node)))).isfinite()
    assert task.evaluate(model, node) == {"examples": 0}


def test_the_rehearsal_finds_nothing_wrong_with_the_training(tmp_path: Path) -> None:
    assert warnings_of(ENERGY["Energy"](), car(tmp_path, "fuel", (4, 5))) == []


@pytest.mark.slow
def test_the_onnx_file_has_the_reported_error_in_real_units(tmp_path: Path) -> None:
    task, node = ENERGY["Energy"](), car(tmp_path, "fuel", (4, 5))
    model = task.model(node).eval()
    task.export(model, tmp_path)
    session = onnxruntime.InferenceSession(tmp_path / "model.onnx")
    minutes = ENERGY["split"](node)[1][:, :-1].numpy()
    (millilitres,) = session.run(None, {session.get_inputs()[0].name: minutes})
    expected = {"mae": abs(millilitres - 60).mean(), "examples": 3}
    assert task.evaluate(model, node) == pytest.approx(expected, rel=1e-4)
