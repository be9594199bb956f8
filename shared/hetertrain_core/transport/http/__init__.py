"""HTTP proxies, the limits on a request, and health probes.

It may import what ``transport`` may.
"""
