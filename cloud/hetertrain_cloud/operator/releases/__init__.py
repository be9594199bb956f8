"""The commands for releases and publishers. Signing keys never leave the operator's machine.

It may import what ``operator`` may.
"""
