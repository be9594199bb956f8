"""Releases under faults, in virtual time and decided by one seed.

Vehicles run the agent's own release code on real files (``car``, ``disk``). The cloud runs
``rollout.rollout`` on state in memory (``cloud``). ``story`` causes the trouble, and ``checks``
watches from outside.

It may import what ``stories`` may.
"""
