"""The type of the rows that ``hetertrain.read_table`` yields."""

from hetertrain._data.tables import Row

__all__ = ["Row"]
