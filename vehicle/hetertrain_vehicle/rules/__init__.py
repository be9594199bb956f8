"""The owner's rules and budgets, and the signals by which they are judged.

It may import nothing else of ``hetertrain_vehicle``.
"""
