"""Generated CAN logs for ``hetertrain new --signals``, as ``candump -l`` writes them."""

import math
import random
import struct

DBC = """VERSION ""
BS_:
BU_:

BO_ 256 Motion: 6 Vector__XXX
 SG_ Speed : 0|16@1- (0.01,0) [0|300] "m/s" Vector__XXX
 SG_ AccelerationY : 16|16@1- (0.01,0) [-300|300] "m/s^2" Vector__XXX
 SG_ AngularRateZ : 32|16@1- (0.01,0) [-300|300] "deg/s" Vector__XXX
"""
USUAL_SPEEDS = {"car-1": 9, "car-2": 15, "car-3": 21}
"""In m/s."""
TRIPS, TRIP_SECONDS, PAUSE_SECONDS, FRAMES_PER_SECOND = 12, 10, 4, 20
START, DAY_SECONDS = 1_772_352_000, 86_400
SHIMMY = 2.0
"""The standard deviation of a loose wheel's vibration, in m/s²."""
FAULT_SECONDS = 5
"""The wheel comes loose this long after the start of the trip."""


def sample_logs() -> dict[str, str]:
    """Return files by path: each vehicle's trips, the same as one log to replay, and a trip with
    and without a fault. They are always the same.
    """
    files = {"replay/car.dbc": DBC, "check/car.dbc": DBC}
    for place, (vehicle, speed) in enumerate(USUAL_SPEEDS.items()):
        files[f"data/{vehicle}/car.dbc"], replay = DBC, ""
        for number in range(TRIPS):
            seed = place * TRIPS + number
            log = trip(seed, speed, START + number * DAY_SECONDS + 600 * place)
            files[f"data/{vehicle}/trip-{number + 1:02}.log"] = log
            replay += trip(seed, speed, START + number * (TRIP_SECONDS + PAUSE_SECONDS))
        files[f"replay/{vehicle}.log"] = replay
    seed = len(USUAL_SPEEDS) * TRIPS
    files["check/sound.log"] = trip(seed, 15, START)
    files["check/shimmy.log"] = trip(seed, 15, START, vibration=SHIMMY)
    return files


def trip(seed: int, usual_speed: float, start: float, vibration: float = 0.0) -> str:
    """Return the log of a winding road; ``start`` is in seconds since 1970."""
    chance = random.Random(seed)  # noqa: S311  # sample data
    level, phase, period = chance.uniform(-3, 3), chance.uniform(0, 7), chance.uniform(6, 12)
    lines = []
    for number in range(TRIP_SECONDS * FRAMES_PER_SECOND):
        seconds = number / FRAMES_PER_SECOND
        speed = usual_speed + level + 2 * math.sin(seconds / 3 + 2 * phase)
        yaw_rate = 5 * math.sin(math.tau * seconds / period + phase)
        noise = math.hypot(0.05, vibration * (seconds >= FAULT_SECONDS))
        lateral = speed * math.radians(yaw_rate) + chance.gauss(0, noise)
        values = (speed, lateral, yaw_rate + chance.gauss(0, 0.1))
        data = struct.pack("<3h", *(round(100 * each) for each in values))
        lines.append(f"({start + seconds:.6f}) can0 100#{data.hex().upper()}\n")
    return "".join(lines)
