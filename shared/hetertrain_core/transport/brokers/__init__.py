"""Starts and supervises a broker: a Mosquitto, or the embedded one.

It may import what ``transport`` may.
"""
