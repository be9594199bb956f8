"""What only the leading control plane does: it listens to the fleet and sends it orders.

It may import what ``server`` may.
"""
