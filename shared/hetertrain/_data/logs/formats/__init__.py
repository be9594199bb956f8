"""One module for each format that ``hetertrain_core.base.log_formats`` declares.

A format's module has ``read(path: Path, selection: Selection) -> Log``. It lists every numeric
signal with its unit, and gives samples for those that ``selection.wants``. It returns the complete
part of an unfinished file, and counts the rest. It raises ``LogError`` or ``TableError`` for a file
that it cannot read, and calls ``check_size`` as it goes. A format of raw CAN frames also has
``frames``, a ``can_frames.Parser``.

It may import what ``logs`` may.
"""
