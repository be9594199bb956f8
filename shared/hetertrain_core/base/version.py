"""The version of this software."""

__version__ = "0.10.0.dev0"
