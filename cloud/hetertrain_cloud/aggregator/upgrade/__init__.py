"""Converts the job folders of earlier releases, and keeps the recipes that their journals name.

It may import what ``aggregator`` may.
"""
