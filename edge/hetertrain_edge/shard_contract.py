"""The files and flags through which a shard and its gateways talk to each other."""

EMPTY_FILE = "empty"
"""In the folder of a gateway that ended without a backlog."""
DRAINING, OWES_NEWS, CHECK_IN = 1, 2, 4
"""The bits of the byte before a gateway's figures: it takes no more updates, it must run until the
cloud has its vehicles' heartbeats, and the cloud may have new instructions."""

INSTRUCTIONS_FILE = "instructions.json"
