"""The cases of ``bench speed``. Each module here is an area, and lists its cases in ``CASES``.

It may import what ``speed`` may.
"""
