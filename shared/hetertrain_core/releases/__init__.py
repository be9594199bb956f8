"""Code and models over the air: packages, releases, their transfer, and the sandbox.

``release``, ``rollout``, ``installation``, ``probation``, ``messages`` and ``release_order`` are
pure, like ``core``. This file imports nothing, because the sandbox is entered before numpy loads.
"""
