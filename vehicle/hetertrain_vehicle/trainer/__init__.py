"""The trainer, its process, and the agent's supervision of it."""
