"""How a task declares its signals: their names, units, rate and hold time.

It may import what ``protocol`` may.
"""
