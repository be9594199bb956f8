"""The owner's rules and budgets, and the signals by which they are judged."""
