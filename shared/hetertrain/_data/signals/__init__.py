"""Defines what a signal means, for logs, recordings, the owner's rules and inference alike.

``validity`` decides which values count, and ``can`` applies that to the messages of a ``dbc`` file.
The core's ``protocol.signals`` has names, units, timing and the input that a task declares.
The agent imports parts of this package, so nothing is imported here.

It may import what ``_data`` may.
"""
