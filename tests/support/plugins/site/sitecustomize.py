"""Counts this interpreter's start for ``tests.support.plugins.costs``, as one byte in a file."""

import os

try:
    descriptor = os.open(os.environ["TEST_STARTS_FILE"], os.O_WRONLY | os.O_APPEND)
except KeyError, OSError:  # A sandboxed process, or another user's, cannot open the file.
    pass
else:
    os.write(descriptor, b".")
    os.close(descriptor)
