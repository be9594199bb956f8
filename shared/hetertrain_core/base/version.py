"""The version of this software."""

__version__ = "0.11.0.dev0"
