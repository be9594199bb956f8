"""The messages of each subject beside training, such as files, queries and renewals.

It may import what ``protocol`` may.
"""
