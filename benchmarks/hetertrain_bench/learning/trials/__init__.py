"""The parts of ``bench fidelity`` that hold ``hetertrain try`` against known answers.

It may import what ``learning`` may.
"""
