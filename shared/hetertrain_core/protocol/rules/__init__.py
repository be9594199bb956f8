"""The rules of jobs and owners: comparisons, eligibility to train, and recording orders.

It may import what ``protocol`` may.
"""
