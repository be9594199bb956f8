"""Turn a download of the Vehicle Energy Dataset into a table with one row per minute of driving."""

import argparse
import sys
from pathlib import Path

import numpy as np
import pandas as pd

SIGNALS = {
    "VehId": "vehicle",
    "Trip": "trip",
    "Timestamp(ms)": "ms",
    "Vehicle Speed[km/h]": "kmh",
    "OAT[DegC]": "temperature",
    "MAF[g/sec]": "air_g_s",
    "Engine RPM[RPM]": "rpm",
    "HV Battery Current[A]": "amperes",
    "HV Battery Voltage[V]": "volts",
}
TARGETS = {"electric": "energy_wh", "fuel": "fuel_ml"}
TRIPS_MAX = {"electric": 60, "fuel": 20}
MINUTES_MAX = 20
GAP_MS_MAX = 5000
AIR_PER_FUEL, FUEL_G_PER_ML, KG_PER_POUND = 14.7, 0.745, 0.45359237


def read_cars(folder, power):
    """Return kind, weight and, for fuel, engine size by vehicle."""
    name = f"VED_Static_Data_{'ICE' if power == 'fuel' else 'PHEV'}*"
    file = find(folder, f"{name}.csv", f"{name}.xlsx")[0]
    sheet = pd.read_csv(file) if file.suffix == ".csv" else pd.read_excel(file)
    aliases = {"Vehicle Type": "EngineType", "Generalized_Weight[lb]": "Generalized_Weight"}
    sheet = sheet.rename(columns=aliases).set_index("VehId").sort_index()
    pounds = pd.to_numeric(sheet["Generalized_Weight"], errors="coerce")
    cars = pd.DataFrame({"kind": sheet["EngineType"], "weight_kg": (pounds * KG_PER_POUND).round()})
    if power == "electric":
        return cars.dropna()
    engine = sheet["Engine Configuration & Displacement"]
    cars["litres"] = engine.str.extract(r"(\d\.\d)\s*L", expand=False).astype(float)
    return cars.dropna().iloc[::5]


def read_logs(folder, cars):
    """Return the samples of these cars; the others' never fill the memory."""
    weeks = (pd.read_csv(file, usecols=list(SIGNALS)) for file in find(folder, "*_week.csv"))
    logs = pd.concat(week[week["VehId"].isin(cars.index)] for week in weeks)
    return logs.rename(columns=SIGNALS).sort_values("ms")


def minutes_of(trip, power):
    """Yield the complete minutes of a trip, from its values held at 1 Hz."""
    times = trip["ms"].to_numpy()
    for minute in range(min(MINUTES_MAX, int(times[-1] - times[0]) // 60_000)):
        ticks = times[0] + 1000 * (60 * minute + np.arange(61))
        latest = np.searchsorted(times, ticks, side="right") - 1
        kmh, held = trip["kmh"].to_numpy()[latest], trip.iloc[latest[:-1]]
        if power == "fuel":
            used = held["air_g_s"] / AIR_PER_FUEL / FUEL_G_PER_ML
        else:  # The current is negative while the battery discharges.
            used = (-held["amperes"] * held["volts"] / 3600).mask(held["rpm"] > 0)
        if (ticks - times[latest]).max() > GAP_MS_MAX or np.isnan(kmh).any() or used.isna().any():
            continue
        changes = np.diff((kmh / 3.6) ** 2 / 2)
        yield {
            "minute": minute,
            "temperature": round(held["temperature"].mean(), 1),
            "metres": round(held["kmh"].sum() / 3.6),
            "top_kmh": round(held["kmh"].max()),
            "standing_s": int((held["kmh"] < 1).sum()),
            "gain_j_kg": round(changes[changes > 0].sum()),
            "loss_j_kg": round(-changes[changes < 0].sum()),
            TARGETS[power]: round(used.sum(), 1),
        }


def make_table(folder, power):
    """Return the minutes of evenly spaced trips of each car."""
    cars, rows = read_cars(folder, power), []
    for vehicle, log in read_logs(folder, cars).groupby("vehicle"):
        trips = list(log.groupby("trip"))
        for index in np.unique(np.linspace(0, len(trips) - 1, TRIPS_MAX[power]).round()):
            number, trip = trips[int(index)]
            car = {"vehicle": vehicle, **cars.loc[vehicle], "trip": number}
            rows += [car | minute for minute in minutes_of(trip, power)]
    if not rows:
        raise ValueError(f"the logs in {folder} have no complete minute with {TARGETS[power]}")
    return pd.DataFrame(rows)


def find(folder, *patterns):
    files = [file for pattern in patterns for file in sorted(folder.rglob(pattern))]
    if not files:
        raise FileNotFoundError(f"no {patterns[-1]} in {folder}: download and unpack the data set")
    return files


def main(argv=None):
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("power", choices=TARGETS, help="which cars")
    parser.add_argument("folder", type=Path, help="the download, with its archives unpacked")
    parser.add_argument("table", type=Path, help="the CSV file to create")
    arguments = parser.parse_args(argv)
    if arguments.table.exists():
        sys.exit(f"error: {arguments.table} exists: remove it, or choose another name")
    try:
        table = make_table(arguments.folder, arguments.power)
        table.to_csv(arguments.table, index=False)
    except KeyError as error:
        sys.exit(f"error: the static data lacks a column: {error}")
    except (ImportError, OSError, ValueError) as error:
        sys.exit(f"error: {error}")
    sys.stdout.write(f"wrote {len(table):,} minutes of {table['vehicle'].nunique()} cars\n")


if __name__ == "__main__":
    main()
