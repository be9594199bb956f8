"""``hetertrain vehicle predict``: prints what ``hetertrain.predictions`` yields."""

import argparse
import json
import os
import select
import stat
import sys
from collections.abc import Callable
from contextlib import closing, suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any

from hetertrain._cli import Command
from hetertrain._cli.data_show import add_table_arguments
from hetertrain._data.logs.split import DATED_SECONDS
from hetertrain_core.base.text import printable

if TYPE_CHECKING:
    from hetertrain._inference.prediction import Prediction

VALUES_SHOWN = 8


def _add_arguments(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("job", metavar="JOB", help="the job whose active release is run")
    add("--json", action="store_true", help="print one JSON object per line")
    add("--config", type=Path, metavar="FILE", help="the vehicle's settings file (TOML)")
    add("--folder", type=Path, help="the folder of all releases, if the settings cannot be read")
    add("--signals", metavar="SOURCE", help="another source; can:PATH replays a log in real time")
    add("--replay", type=Path, metavar="LOG", help="predict all windows of a log or folder at once")
    add("--dbc", type=Path, metavar="FILE", help="a DBC file in place of the vehicle's")
    add("--calibrate", action="store_true", help="fit a scale and an offset for this vehicle")
    add_table_arguments(parser)
    add(
        "--stored-unit",
        action="append",
        nargs=2,
        metavar=("NAME", "UNIT"),
        help="unit of a signal whose log states none that is usable; may be repeated",
    )


def _run(arguments: argparse.Namespace) -> int:
    from hetertrain._data.logs.tabular.table_options import TABLE_OPTIONS
    from hetertrain._inference.predictions import predictions

    names = ("config", "folder", "signals", "replay", "dbc", "calibrate", *TABLE_OPTIONS)
    options = {name: value for name in names if (value := getattr(arguments, name)) is not None}
    if arguments.stored_unit:
        options["stored_units"] = dict(arguments.stored_unit)
    await_reader, reason = None if arguments.replay else _reader_of_pipe(), ""
    with closing(predictions(arguments.job, **options)) as stream:
        for each in stream:
            if arguments.json:
                sys.stdout.write(json.dumps(_as_json(each)) + "\n")
            elif each.outputs or each.reason != reason:
                sys.stdout.write(printable(_as_text(each)) + "\n")
            sys.stdout.flush()
            reason = each.reason
            if await_reader is not None:
                await_reader()
    return 0


def _reader_of_pipe() -> Callable[[], object] | None:
    """If the output is a pipe or a socket, return a function that waits until it has been read.

    The usual buffer would hold half a minute of old predictions for a slow reader. One of the
    least size counts as writable only while it is (nearly) empty. Node.js uses sockets as pipes.
    """
    import fcntl  # Windows lacks it, and must be able to import this module.
    import socket

    with suppress(OSError, ValueError):
        descriptor = sys.stdout.fileno()
        if stat.S_ISSOCK(os.fstat(descriptor).st_mode):
            with socket.socket(fileno=os.dup(descriptor)) as output:
                output.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1)
        else:
            fcntl.fcntl(descriptor, fcntl.F_SETPIPE_SZ, 1)
        poll = select.poll()
        poll.register(descriptor, select.POLLOUT)
        return poll.poll  # As a blocking write does, it also ends when the reader has gone.
    return None


def _as_json(prediction: Prediction) -> dict[str, Any]:
    release = prediction.release
    return {
        "time": prediction.time,
        "status": prediction.status,
        "reason": prediction.reason,
        "outputs": {name: value.tolist() for name, value in prediction.outputs.items()},
        "outcomes": [each._asdict() for each in prediction.outcomes],
        "calibration": prediction.calibration and prediction.calibration._asdict(),
        "uncalibrated": prediction.uncalibrated,
        "version": release and release.version,
        "release": release and release.digest,
        "figures": release.manifest.get("metrics", {}) if release else {},
        "caveat": release.manifest.get("caveat", "") if release else "",
    }


def _as_text(prediction: Prediction) -> str:
    parts = [f"{prediction.time:12.3f}"]
    if prediction.time > DATED_SECONDS:
        local = datetime.fromtimestamp(round(prediction.time, 3), UTC).astimezone()
        parts = [local.time().isoformat("milliseconds")]
    if prediction.release is None or not prediction.outputs:
        return f"{parts[0]}  {prediction.status}: {prediction.reason}"
    parts.append(f"version {prediction.release.version}")
    for name, value in prediction.outputs.items():
        shown = " ".join(f"{each:.5g}" for each in value.ravel()[:VALUES_SHOWN].tolist())
        parts.append(f"{name} {shown}" + " …" * (value.size > VALUES_SHOWN))
    if prediction.uncalibrated is not None:
        parts.append(f"(calibrated from {prediction.uncalibrated:.5g})")
    elif prediction.calibration is not None:
        parts.append(f"(not calibrated: {prediction.calibration.reason})")
    parts += [
        f"(now {o.actual:.5g}, predicted {o.predicted:.5g})" for o in prediction.outcomes[-1:]
    ]
    return "  ".join(parts)


PREDICT = Command(
    name="vehicle predict",
    help="run a job's released model on this vehicle's signals, or on a log",
    run=_run,
    add_arguments=_add_arguments,
)
