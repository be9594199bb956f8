"""The fleet's certificate authority, and the certificates that it issues to the cloud.

It may import what ``access`` may.
"""
