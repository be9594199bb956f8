"""The state machine that decides when a vehicle trains and sends. Nothing here does I/O.

It may import ``running_settings``, ``own_entries`` and the layers below.
"""
