"""``hetertrain new``: writes the files of ``template``, and sample data for three vehicles."""

import argparse
import random
import sys
from pathlib import Path

from hetertrain._cli import Command
from hetertrain_cloud.operator.new.sample_logs import sample_logs
from hetertrain_core.base.errors import SettingsError, shell_word

TEMPLATE = Path(__file__).with_name("template")
FILES = ("task.py", "job.toml", "predict.py")
SIGNAL_FILES = ("task.py", "job.toml", "detect.py")
HEADER = "vehicle,trip,speed_kmh,slope_percent,load_kg,litres_per_100_km\n"
VEHICLES = {"car-1": (20, 55, 2), "car-2": (45, 95, 7), "car-3": (85, 130, 2)}
"""The range of speeds and the steepest slope: in town, in the hills, and on the motorway. No
vehicle's data covers the others' roads, so only the fleet learns the whole formula."""
ROWS, ROWS_PER_TRIP, SEED = 400, 20, 1


def sample_rows() -> dict[str, str]:
    """Return each vehicle's CSV rows, from a made-up formula with noise; always the same."""
    chance = random.Random(SEED)  # noqa: S311  # sample data

    def row(vehicle: str, number: int, slowest: float, fastest: float, steepest: float) -> str:
        speed, slope = chance.uniform(slowest, fastest), chance.uniform(-steepest, steepest)
        load = chance.uniform(0, 500)
        litres = 3 + 80 / speed + speed**2 / 3000 + load / 300 + 0.5 * slope * (1 + load / 1500)
        trip, litres = f"2026-03-{1 + number // ROWS_PER_TRIP:02}", litres + chance.gauss(0, 0.2)
        return f"{vehicle},{trip},{speed:.1f},{slope:.1f},{load:.0f},{litres:.2f}\n"

    return {
        name: "".join(row(name, n, *way) for n in range(ROWS)) for name, way in VEHICLES.items()
    }


def _from_table() -> dict[str, str]:
    rows = sample_rows()
    files = {f"data/{vehicle}/trips.csv": HEADER + text for vehicle, text in rows.items()}
    return files | {"trips.csv": HEADER + "".join(rows.values())}


def _run(arguments: argparse.Namespace) -> int:
    from hetertrain_core.protocol.topics import check_name
    from hetertrain_core.storage.database import store_errors

    folder: Path = arguments.name
    name, at = check_name("the task's name", folder.absolute().name), shell_word(folder.as_posix())
    source, names = (TEMPLATE / "signals", SIGNAL_FILES) if arguments.signals else (TEMPLATE, FILES)
    files = {file: (source / file).read_text("utf-8").replace("{name}", name) for file in names}
    files |= sample_logs() if arguments.signals else _from_table()
    with store_errors(f"write {folder}"):
        if folder.exists() and (not folder.is_dir() or any(folder.iterdir())):
            raise SettingsError(f"{folder} exists and is not an empty folder: choose another name")
        for file, text in files.items():
            (folder / file).parent.mkdir(parents=True, exist_ok=True)
            with (folder / file).open("x", encoding="utf-8", newline="\n") as target:
                target.write(text)
    data = f"{at}/data" if arguments.signals else f"{at}/trips.csv --by vehicle --vehicles 3"
    page = "signals" if arguments.signals else "quickstart"
    sys.stdout.write(
        f"Wrote {folder}: {', '.join(names)}, and generated sample data.\n\n"
        "Train it on a simulated fleet:\n"
        f"  hetertrain try {at}/task.py --data {data} --steps 300\n\n"
        f"Then on a real one (docs/tutorials/{page}.md sets one up):\n"
        f"  hetertrain job create {name} {at}/job.toml --task {at}/task.py "
        f"--sample {at}/data/car-1 --start\n"
        f"  hetertrain release create {name} --wait-seconds 900\n"
    )
    if sys.platform == "win32":
        sys.stdout.write("\nOn Windows, run these commands in WSL 2.\n")
    return 0


def _add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("name", type=Path, help="the folder to create; it also names the job")
    parser.add_argument(
        "--signals",
        action="store_true",
        help="an anomaly detector on signals that vehicles record, instead of a table's regression",
    )


NEW = Command(
    name="new", help="write a working task with sample data", run=_run, add_arguments=_add_arguments
)
