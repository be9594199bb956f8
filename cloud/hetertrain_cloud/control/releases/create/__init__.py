"""The checks, records, files and signature with which a release is created.

It may import what ``releases`` may.
"""
