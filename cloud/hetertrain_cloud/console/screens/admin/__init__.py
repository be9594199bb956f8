"""The screens for accounts, tokens, settings and the audit trail.

It may import what ``screens`` may.
"""
