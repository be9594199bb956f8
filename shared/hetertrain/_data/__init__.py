"""Reads a vehicle's data: tables, logs, camera frames and live signals.

It may import ``_task`` and the layers below.
"""
