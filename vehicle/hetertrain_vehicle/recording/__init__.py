"""Records the signals that jobs ask for and the owner allows (docs/how-to/recording.md).

``orders`` is the agent's side, and loads the rest only in a vehicle that records.

It may import ``releases`` and the layers below.
"""

ERASED = ".erased"
"""A file among the recordings that stops recording until the control plane is heard again, which a
decommissioned vehicle never does."""
