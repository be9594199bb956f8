"""Defines what a signal means, for logs, recordings, the owner's rules and inference alike.

``names`` decides which signal a name selects, ``validity`` which values count, ``timing`` how long
a sample is held and which row it belongs to, and ``units`` how it is converted. ``can`` applies
them to the messages of a ``dbc`` file, and ``declaration`` is the input that a task declares.
The agent imports parts of this package, so nothing is imported here.
"""
