"""The vehicle's side of packages and releases: whom it trusts, and what it installs.

It may import ``link`` and the layers below.
"""
