"""Reads camera frames lazily, and labels them with the signals of trips.

``video``, ``images`` and ``mcap_images`` each index one kind of file as a ``clip.Clip``, and
``files`` finds a folder's clips. ``timing`` gives them their times, with ``tables`` and ``names``.
``labels`` matches their frames to trips, and ``reading.read_frames`` returns the result as
``frames.Frames``. A library is imported only when a file needs it, and PyTorch only by ``stream``.

It may import what ``_data`` may.
"""
