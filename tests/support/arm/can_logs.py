"""The sample logs of ``new --signals``, with two of their signals moved into CAN FD frames."""

from __future__ import annotations

import re
import struct
from pathlib import Path

from hetertrain_cloud.operator.new.sample_logs import START, USUAL_SPEEDS, sample_logs, trip

# The second message has an extended identifier, and its signals lie beyond a classic frame's end.
DBC = """VERSION ""
BS_:
BU_:

BO_ 256 Motion: 2 Vector__XXX
 SG_ Speed : 0|16@1- (0.01,0) [0|300] "m/s" Vector__XXX

BO_ 2147488308 Inertia: 24 Vector__XXX
 SG_ AccelerationY : 128|16@1- (0.01,0) [-300|300] "m/s^2" Vector__XXX
 SG_ AngularRateZ : 144|16@1- (0.01,0) [-300|300] "deg/s" Vector__XXX
"""
TRIPS = sample_logs()["replay/car-1.log"]
_FRAME = re.compile(r"^(.+) 100#(\w{4})(\w{8})$", re.MULTILINE)


def write(folder: Path) -> None:
    """Write ``car.dbc``, and the logs ``trips``, ``sound`` and ``shimmy`` for ``canplayer``."""
    (folder / "car.dbc").write_text(DBC)
    speed = USUAL_SPEEDS["car-1"]
    # The wheel comes loose in the middle of the trip, so its second half has the fault.
    shimmy = trip(99, speed, START, vibration=4.0).splitlines(keepends=True)
    logs = {
        "trips": TRIPS,
        "sound": trip(99, speed, START),
        "shimmy": "".join(shimmy[len(shimmy) // 2 :]),
    }
    both = rf"\1 100#\2\n\1 00001234##1{'00' * 16}\g<3>{'00' * 4}"
    for name, log in logs.items():
        (folder / f"{name}.log").write_text(_FRAME.sub(both, log))


def values_of_trips() -> dict[str, set[int]]:
    """Return each signal's values in ``trips``, in hundredths, by its heading in a recording."""
    frames = [struct.unpack("<3h", bytes.fromhex(a + b)) for _, a, b in _FRAME.findall(TRIPS)]
    columns = map(set, zip(*frames, strict=True))
    names = ("Speed [m/s]", "AccelerationY [m/s^2]", "AngularRateZ [deg/s]")
    return dict(zip(names, columns, strict=True))
