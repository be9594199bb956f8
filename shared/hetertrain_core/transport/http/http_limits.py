"""The limits on a request's head, which all our HTTP servers share."""

HEAD_BYTES_MAX = 64 << 10
"""Of the request line and all headers together."""
HEAD_SECONDS = 30.0
"""From a connection's start, or from an answer, until the next head is complete."""
