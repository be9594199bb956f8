"""The commands for logins, tokens, the broker's users, and forgetting a vehicle.

It may import what ``operator`` may.
"""
