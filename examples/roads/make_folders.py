"""Turn a download of METR-LA into a data folder for each gateway."""

import argparse
import pickle
import sys
from pathlib import Path

import numpy as np
import pandas as pd

INTERVAL_MINUTES = 5
ARRAY_PARTS = {("numpy", "ndarray"), ("numpy", "dtype")}
ARRAY_PARTS |= {(f"numpy.{core}.multiarray", "_reconstruct") for core in ("core", "_core")}


class GraphReader(pickle.Unpickler):
    """Reads lists and arrays only: any other pickle could run code."""

    def find_class(self, module, name):
        if (module, name) not in ARRAY_PARTS:
            raise pickle.UnpicklingError(f"adj_mx.pkl has {module}.{name}, which is not an array")
        return super().find_class(module, name)


def read_download(folder):
    """Return the speeds, the graph's weights and the places, each by sensor."""
    speeds = pd.read_csv(find(folder, "los_speed.csv"))
    with find(folder, "adj_mx.pkl").open("rb") as file:
        sensors, _, weights = GraphReader(file, encoding="latin1").load()
    places = pd.read_csv(find(folder, "graph_sensor_locations.csv"), dtype={"sensor_id": str})
    places = places.set_index("sensor_id").loc[speeds.columns, ["latitude", "longitude"]]
    graph = pd.DataFrame(weights, sensors, sensors).loc[speeds.columns, speeds.columns]
    return speeds, graph, places.to_numpy(float)


def areas_of(places, count):
    """Give each sensor its nearest gateway: k-means, from centres that are far apart."""

    def distances(centres):
        return np.linalg.norm(places[:, None] - np.array(centres), axis=2)

    if not 1 <= count <= len(np.unique(places, axis=0)):
        raise ValueError(f"{len(places)} sensors cannot be split among {count} gateways")
    centres = [places[0]]
    while len(centres) < count:
        centres.append(places[distances(centres).min(1).argmax()])
    for _ in range(100):
        areas = distances(centres).argmin(1)
        centres = [places[areas == area].mean(0) for area in np.unique(areas)]
    return areas


def write_folders(speeds, graph, areas, output):
    speeds = speeds.set_axis(INTERVAL_MINUTES * np.arange(len(speeds))).rename_axis("minute")
    roads = graph.rename_axis(index="from", columns="to").stack().rename("weight").reset_index()
    roads = roads[(roads["weight"] > 0) & (roads["from"] != roads["to"])]
    for area in np.unique(areas):
        folder, own = output / f"gateway-{area}", speeds.columns[areas == area]
        folder.mkdir(parents=True)
        speeds[own].round(1).to_csv(folder / "speeds.csv")
        roads[roads["from"].isin(own)].to_csv(folder / "roads.csv", index=False)


def find(folder, name):
    if not (files := sorted(folder.rglob(name))):
        raise FileNotFoundError(f"no {name} in {folder}: examples/roads/README.md has its source")
    return files[0]


def main(argv=None):
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("download", type=Path, help="the folder with the three files, at any depth")
    parser.add_argument("output", type=Path, help="the folder to create")
    parser.add_argument("--gateways", type=int, default=8, metavar="N", help="areas (8)")
    arguments = parser.parse_args(argv)
    if arguments.output.exists():
        sys.exit(f"error: {arguments.output} exists: remove it, or choose another name")
    try:
        speeds, graph, places = read_download(arguments.download)
        areas = areas_of(places, arguments.gateways)
        write_folders(speeds, graph, areas, arguments.output)
    except KeyError as error:
        sys.exit(f"error: the files disagree on a sensor, or lack a column: {error}")
    except (EOFError, OSError, ValueError, pickle.UnpicklingError) as error:
        sys.exit(f"error: {error}")
    sizes = ", ".join(map(str, np.bincount(areas)))
    sys.stdout.write(f"wrote {len(speeds):,} readings of {sizes} sensors\n")


if __name__ == "__main__":
    main()
