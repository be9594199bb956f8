"""What simulated vehicles learn from: their data, their task and their trainers.

It may import what ``sim`` may.
"""
