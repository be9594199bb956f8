"""The deterministic simulator: production's drivers in virtual time."""
