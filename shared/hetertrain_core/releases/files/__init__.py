"""Compresses, serves and downloads the files of packages and releases.

It may import what ``releases`` may.
"""
