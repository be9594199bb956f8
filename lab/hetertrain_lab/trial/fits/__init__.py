"""Finds the encoders and scalers that each vehicle of a trial fits to its own data.

While a vehicle loads its data, ``libraries`` reports each fit to a ``watch``. ``differences``
compares two vehicles' fits, and ``own_fits`` finds a difference that reaches the model.

It may import what ``trial`` may.
"""
