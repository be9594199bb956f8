"""The API's routes. Each parses a request, calls one operation and renders the result.

It may import ``operations``, ``upkeep`` and the layers below.
"""
