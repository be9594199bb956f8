"""The records that a job keeps in its history beside its versions.

It may import what ``store`` may.
"""
