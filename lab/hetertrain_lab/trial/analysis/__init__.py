"""What follows from a trial's result: its verdict, the causes of a gap, and the forecast.

It may import what ``trial`` may.
"""
