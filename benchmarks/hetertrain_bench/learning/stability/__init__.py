"""The parts of ``bench stability``, which checks a job's defaults on varied tasks and links.

It may import what ``learning`` may.
"""
