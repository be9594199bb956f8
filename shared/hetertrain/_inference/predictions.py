"""``hetertrain.predictions``: a release's outputs on live signals or on a replayed log."""

from collections.abc import Generator, Mapping, Sequence
from pathlib import Path
from typing import Any

from hetertrain._data.logs.tabular.table_options import TABLE_OPTIONS
from hetertrain._inference.calibrating import calibrated
from hetertrain._inference.graph.runtime import import_runtime
from hetertrain._inference.owner import OwnerSettings
from hetertrain._inference.prediction import Prediction
from hetertrain._inference.released import releases_folder
from hetertrain._inference.stream import LiveStream
from hetertrain_core.base.errors import SettingsError
from hetertrain_core.base.logging import configure_once
from hetertrain_core.base.systems import require_linux
from hetertrain_core.protocol.topics import check_name
from hetertrain_core.releases.fit_file import checked_interfaces


def predictions(
    job: str,
    *,
    config: Path | str | None = None,
    folder: Path | str | None = None,
    signals: str | None = None,
    replay: Path | str | None = None,
    dbc: Path | str | None = None,
    calibrate: bool = False,
    interfaces: Sequence[Mapping[str, Any]] | None = None,
    **table: Any,
) -> Generator[Prediction]:
    """Run a job's active release on the vehicle's signals, and yield a ``Prediction`` per window.

    The iterator follows new releases and rollbacks. It gives a slow consumer the newest window.
    While it cannot predict, it yields the reason once a second, with empty ``outputs``. It ends
    only with a replayed log. If the task declares a target, it reports ``mae`` and ``mse`` to the
    agent, unless ``signals``, ``replay`` or ``dbc`` is given. It also runs the release's shadow, in
    a process of its own, for its errors or its disagreement, and never yields that model's outputs.

    Args:
        job: the model's name, as in ``release``. Its task must be a ``SignalTask``.
        config: the vehicle's settings file. By default it is found as the agent finds it, for
            example through ``HETERTRAIN_CONFIG``.
        folder: the vehicle's folder ``STATE/NODE/releases``, for programs that cannot read the
            settings.
        signals: a signal source to use in place of the vehicle's. For example, ``"can:trip.log"``
            replays that log in real time.
        replay: a log or recording in any format, or a folder of them. All of its windows are
            predicted, without waiting.
        dbc: a DBC file in place of the vehicle's ``signals_dbc_file``.
        calibrate: fit a scale and an offset for this vehicle to the declared target, and apply them
            to its output while they lower the error. They stay on the vehicle's disk. With
            ``signals``, ``replay`` or ``dbc``, the fit starts afresh and is not saved.
        interfaces: what the application can run, as in ``release``. The status is ``"no_model"``
            while the active release fits none of them. By default, any signals fit, and a release
            waits if its target, classes or outputs differ from those of the active one. The agent
            is not told of them with ``signals``, ``replay`` or ``dbc``.
        table: with ``replay``, the arguments of ``read_log`` for tables, such as ``time_unit``,
            and ``stored_units`` and ``files_are_drives`` of ``read_trips``.

    Raises:
        PlatformError: this system is not Linux.
        SettingsError: an argument or a setting is invalid, a library is missing, or there is no
            usable release for ``replay``. A replay can also raise the errors of ``read_trips``.

    Example::

        import hetertrain

        for prediction in hetertrain.predictions("speed"):
            if prediction.status == "ok":
                print(prediction.time, prediction.outputs)
            else:
                print(prediction.reason)
    """
    require_linux("hetertrain.predictions")
    check_name("job", job)
    if signals is not None and replay is not None:
        raise SettingsError("give either signals or replay: each replaces the vehicle's source")
    if unknown := table.keys() - {*TABLE_OPTIONS, "stored_units", "files_are_drives"}:
        raise SettingsError(f"predictions has no argument {min(unknown)}")
    if table and replay is None:
        raise SettingsError(f"{min(table)} needs replay")
    accepted = checked_interfaces(interfaces)
    import_runtime()
    configure_once("warning")
    releases = releases_folder(job, config, "predictions") if folder is None else Path(folder)
    owner = OwnerSettings(releases, None if config is None else Path(config), signals, dbc)
    if replay is None:
        stream = LiveStream(releases / job, owner, accepted).run()
    else:
        from hetertrain._inference.replay import replay_logs

        dbc = owner.current().signals_dbc_file
        stream = replay_logs(releases / job, Path(replay), dbc=dbc, **table)
    is_saved = replay is None and not owner.is_rehearsal
    return calibrated(stream, is_saved=is_saved) if calibrate else stream
