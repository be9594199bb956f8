"""Runs an operator's read-only commands, which tests repeat while they wait, in one process.

Forking a process for each would cost several times as much as the command itself. This file is
also that process's program. It may run an earlier release, so it imports no tests.
"""

import io
import json
import sys
import traceback
from contextlib import redirect_stderr, redirect_stdout

from hetertrain.__main__ import main

if __name__ == "__main__":
    for line in sys.stdin:
        with redirect_stdout(io.StringIO()) as output, redirect_stderr(io.StringIO()) as errors:
            try:
                code = main(json.loads(line))
            except Exception, SystemExit:
                traceback.print_exc()
                code = 1
        sys.stdout.write(json.dumps([code, output.getvalue(), errors.getvalue()]) + "\n")
        sys.stdout.flush()
