"""Reads recordings and logs as trips of named signals.

``formats`` decode a file into a ``log.Log``; ``resampling`` cuts that into trips, ``cache`` keeps
them, and ``reading.read_trips`` does all of it for a folder. The agent imports parts of this
package, so nothing is imported here.

It may import what ``_data`` may.
"""
