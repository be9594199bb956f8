"""Backs up a running cloud into one archive, and restores it.

``create`` pins each folder at one instant (``snapshot``) and streams it into an ``archive``.
``restore`` verifies and installs that, and ``resume`` reconciles it with a fleet that has moved on.
Neither migrates anything: the cloud does that when it starts, as after an upgrade.

It may import ``forecast`` and the layers below.
"""
