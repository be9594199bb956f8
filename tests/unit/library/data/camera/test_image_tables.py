"""A table that names each row's image gives the image its time and its label."""

import runpy
import shutil

import pytest
from pyarrow import csv, parquet

from hetertrain import Node, read_frames, read_trips
from hetertrain._cli import main
from hetertrain_core.base.errors import NoDataError, SignalError
from tests.support.logs.camera import SIZE, START, all_shown, jpeg, write_images
from tests.support.paths import ROOT

NUMBERS = list(range(12))


def write_tub(folder, cell="{}", first=0, time=lambda n: 1000 * START + 47 * n, count=12):
    """Write images that show their row's angle, under names that each tub repeats."""
    (folder / "images").mkdir(parents=True)
    lines = ["timestamp_ms,image,angle"]
    for number in range(count):
        (folder / "images" / (name := f"{number}_cam_.jpg")).write_bytes(jpeg(first + number))
        lines.append(f"{time(number)},{cell.format(name)},{first + number}")
    (log := folder / "log.csv").write_text("\n".join(lines) + "\n")
    return log


def read(folder, signal="angle", table=None, **arguments):
    trips = read_trips(folder, [signal], rate=10, **table or {})
    frames = read_frames(folder, trips, size=SIZE, **arguments)
    assert frames.labels[:, 0].tolist() == all_shown(frames)
    return sorted(all_shown(frames)), " ".join(map(str, frames.skipped))


@pytest.mark.variations
@pytest.mark.parametrize(
    "cell", ["{}", " images/{}", "./images/{}", "C:\\My car\\IMG\\{}", "/home/pi/tub/images/{}"]
)
@pytest.mark.parametrize("start", [0, 1000 * START], ids=["undated", "dated"])
def test_each_image_has_its_own_tables_row_however_its_path_is_written(tmp_path, cell, start):
    write_tub(tmp_path, cell, time=lambda n: start + 47 * n)
    write_tub(tmp_path / "older", cell, 12, lambda n: start + 47 * n + 9000 * bool(start))
    shutil.rmtree(write_tub(tmp_path / "a/emptied", cell, 99).parent / "images")
    assert read(tmp_path) == (list(range(24)), "")


@pytest.mark.parametrize(
    "time", [lambda n: 1000 * (n // 4), lambda n: 300 * (n % 6)], ids=["coarse", "restarting"]
)
def test_rows_of_the_same_time_keep_their_own_images(tmp_path, time):
    write_tub(tmp_path, time=time)
    assert read(tmp_path) == (NUMBERS, "")


def test_the_table_may_be_parquet_or_outside_the_folder_of_images(tmp_path):
    log = write_tub(tmp_path)
    parquet.write_table(csv.read_csv(log), tmp_path / "log.parquet")
    assert read(tmp_path) == (NUMBERS, "")
    log.unlink()
    trips = read_trips(tmp_path / "images/..", ["angle"], rate=10)
    assert read_frames(tmp_path / "images", trips, size=SIZE).labels[:, 0].tolist() == NUMBERS


def test_the_trips_options_apply_to_the_images_times(tmp_path):
    log = write_tub(tmp_path, time=lambda n: 50 * n)
    log.write_text(log.read_text().replace("timestamp_ms", "tick"))
    assert read(tmp_path, table={"time_column": "tick", "time_unit": "ms"}) == (NUMBERS, "")
    with pytest.raises(NoDataError, match="add a column of times"):
        read_frames(tmp_path, size=SIZE)


def test_an_offset_takes_the_label_from_a_later_row(tmp_path):
    trips = read_trips(write_tub(tmp_path), ["angle"], rate=10)
    frames = read_frames(tmp_path, trips, size=SIZE, offset_seconds=0.1)
    assert frames.labels[:, 0].tolist() == NUMBERS[2:]


@pytest.mark.parametrize(("header", "signal"), [("", "column3"), ("center,left,angle\n", "angle")])
def test_a_table_without_times_takes_them_from_its_images_names(tmp_path, header, signal):
    (tmp_path / "IMG").mkdir()
    lines = []
    for n in NUMBERS:
        names = [f"{side}_2026_09_21_14_13_20_{70 * n:03}.jpg" for side in ("center", "left")]
        for name in names:
            (tmp_path / "IMG" / name).write_bytes(jpeg(n))
        lines.append("".join(f"D:\\data\\IMG\\{name}, " for name in names) + f"{n}\r\n")
    (log := tmp_path / "driving_log.csv").write_text(header + "".join(lines))
    assert read(tmp_path, signal, camera="left") == (NUMBERS, "")
    assert "pass camera" in read(tmp_path, signal)[1]

    log.write_text(header + "".join(lines[::2]))
    numbers, notes = read(tmp_path, signal, camera="center")
    assert numbers == NUMBERS[::2]
    assert "not for this one. This concerns 6 images" in notes


def test_a_table_of_times_alone_lets_another_log_label_the_images(tmp_path):
    log = write_tub(tmp_path / "cam0", time=lambda n: START * 10**9 + 50_000_128 * n)
    rows = [line.split(",") for line in log.read_text().splitlines()[1:]]
    log.write_text("#timestamp [ns],filename\n" + "".join(f"{t},{name}\n" for t, name, _ in rows))
    lines = "".join(f"{time},{value}\n" for time, _, value in rows)
    (tmp_path / "imu.csv").write_text(f"#timestamp [ns],yaw [rad s^-1]\n{lines}")
    assert read(tmp_path, "yaw") == (NUMBERS, "")
    assert read_trips(tmp_path, {"yaw": "deg/s"}, rate=10)[0].values[1, 0] == pytest.approx(
        114.5916
    )
    with pytest.raises(SignalError, match=r"imu\.csv.*cannot be converted"):
        read_trips(tmp_path, {"yaw": "km/h"}, rate=10)


def test_images_and_rows_that_do_not_pair_up_are_reported(tmp_path):
    log = write_tub(tmp_path)
    (tmp_path / "images/3_cam_.jpg").rename(tmp_path / "images/40_cam_.jpg")
    repeated = (f"{1000 * START + 600 + 50 * k},{n}_cam_.jpg,77\n" for k, n in enumerate((11, 0)))
    log.write_text(log.read_text() + "".join(repeated))
    numbers, notes = read(tmp_path)
    assert numbers == [1, 2, *NUMBERS[4:]]
    assert "names 1 image that cannot be found" in notes
    assert "/40_cam_.jpg: skipped the file: no row of a table names it" in notes
    assert "/0_cam_.jpg: skipped the file: several rows name it" in notes


def test_a_table_of_detections_does_not_move_images_that_are_named_by_time(drive):
    rows = "".join(f"{START + 5.5},{path.name}\n" for path in write_images(drive, [0, 100]))
    (drive / "detections.csv").write_text(f"time,file\n{rows}")
    numbers, notes = read(drive, "clock")
    assert (numbers, "detections.csv gives others" in notes) == ([0, 100], True)


def test_a_table_labels_neither_another_tub_nor_another_tables_share(tmp_path):
    log, _ = (write_tub(tmp_path / f"tub{k}", first=12 * k, time=lambda n: 50 * n) for k in (0, 1))
    header, *rows = log.read_text().splitlines(keepends=True)
    log.write_text(header + "".join(rows[::2]))
    log.with_name("validation.csv").write_text(header + "".join(rows[1::2]))
    frames = read_frames(tmp_path, read_trips(log, ["angle"], rate=10), size=SIZE)
    assert frames.labels[:, 0].tolist() == all_shown(frames) == NUMBERS[::2]


def test_tables_beside_each_other_find_their_folders_by_name_or_not_at_all(tmp_path):
    for k in (0, 1):
        log = write_tub(tmp_path / f"run{k}", first=12 * k, time=lambda n: 50 * n)
        log.rename(tmp_path / f"log_{k}.csv")
    assert read(tmp_path) == (list(range(24)), "")
    for k, name in enumerate("ab"):
        (tmp_path / f"log_{k}.csv").rename(tmp_path / f"{name}.csv")
    with pytest.raises(NoDataError, match="several rows name it"):
        read(tmp_path)


def test_a_cell_may_name_several_cameras_and_rows_may_be_in_any_order(tmp_path):
    log = write_tub(tmp_path, "{0};rear/{0}", time=lambda n: 1000 * START + 701 * n)
    header, *rows = log.read_text().splitlines(keepends=True)
    log.write_text(header + "".join(reversed(rows)))
    shutil.copytree(tmp_path / "images", tmp_path / "rear")
    assert read(tmp_path, camera="images") == read(tmp_path, camera="rear") == (NUMBERS, "")


def test_decimal_commas_without_a_header_are_refused(tmp_path):
    rows = (f"{START + n}.jpg,{'0' if n % 2 else '-0,25'},1\n" for n in NUMBERS)
    (tmp_path / "log.csv").write_text("".join(rows))
    with pytest.raises(NoDataError, match="decimal commas"):
        read_trips(tmp_path, ["column2"], rate=10)


def test_a_log_in_an_unknown_format_is_told_what_table_to_write(tmp_path):
    (tmp_path / "catalog_0.catalog").write_text('{"angle": 1}\n')
    with pytest.raises(NoDataError, match="Save any other log as a CSV table"):
        read_trips(tmp_path, ["angle"], rate=10)


def test_data_show_counts_a_tables_images(tmp_path, capsys):
    write_tub(tmp_path)
    assert main(["data", "show", str(tmp_path)]) == 0
    assert "12 camera frames, 12 labelled with angle" in capsys.readouterr().out


def test_the_donkey_example_reads_each_cars_share_of_a_tub(tmp_path, monkeypatch):
    write_tub(tmp_path / "tub", time=lambda n: 1000 * START + 2000 * n, count=120)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("sys.argv", ["split_tub.py", "tub", "cars", "2"])
    runpy.run_path(ROOT / "examples/steering/split_tub.py")
    task = runpy.run_path(ROOT / "examples/steering/donkey.py")["Donkey"]()
    node, model = Node(id="car", data_directory=tmp_path / "cars/car-2"), task.model()

    assert read(node.data_directory) == (list(range(60, 120)), "")
    assert task.loss(model, next(iter(task.train_batches(node)))) > 55**2
    scores = task.evaluate(model, node)
    assert task.examples(node) + scores["examples"] == 60
    assert 55 < float(scores["rmse"]) < 125


def write_signs(folder, rows):
    """Write a row for each pair of an image's number, or None, and a cell."""
    lines = ["time,image,sign,speed"]
    for index, (number, cell) in enumerate(rows):
        name = "" if number is None else f"shot{number}.jpg"
        if name:
            (folder / name).write_bytes(jpeg(number))
        lines.append(f"{START + index / 2},{name},{cell},{index}")
    (folder / "labels.csv").write_text("\n".join(lines) + "\n")


@pytest.mark.parametrize("signals", [["sign"], ["sign", "speed"]])
@pytest.mark.parametrize("hold", [None, 60])
def test_an_image_with_an_empty_label_is_left_out_and_reported(tmp_path, signals, hold):
    write_signs(tmp_path, enumerate([0, "", "", 3, "", 5]))
    trips = read_trips(tmp_path, signals, rate=2, hold_seconds=hold)
    frames = read_frames(tmp_path, trips, size=SIZE)
    assert frames.labels[:, 0].tolist() == all_shown(frames) == [0, 3, 5]
    assert "empty label" in str(*frames.skipped)


def test_a_signal_is_held_for_images_if_it_has_rows_of_its_own_or_is_named(tmp_path):
    write_signs(tmp_path, [(None, 1), (1, ""), (None, 2), (2, ""), (3, 3)])
    assert read(tmp_path, "sign") == ([1, 2, 3], "")

    write_signs(tmp_path, [(1, 1), (2, ""), (3, 3)])
    trips = read_trips(tmp_path, ["sign"], rate=2, hold_seconds={"sign": 2})
    assert read_frames(tmp_path, trips, size=SIZE).labels[:, 0].tolist() == [1, 1, 3]
