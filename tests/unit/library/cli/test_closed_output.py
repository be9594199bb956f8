"""A reader that leaves early, such as ``head``, is no fault of the command."""

import os
import subprocess
import sys

import pytest

from hetertrain import _cli


@pytest.mark.variations
@pytest.mark.parametrize("words", [[], ["--help"]])
@pytest.mark.parametrize("unbuffered", ["", "1"])
def test_a_closed_output_ends_a_command_quietly(words, unbuffered):
    reading, writing = os.pipe()
    os.close(reading)
    with os.fdopen(writing, "w") as output:
        done = subprocess.run(
            [sys.executable, "-c", "from hetertrain._cli import main; exit(main())", *words],
            stdout=output,
            stderr=subprocess.PIPE,
            env=os.environ | {"PYTHONUNBUFFERED": unbuffered},
            timeout=120,
            check=False,
        )

    assert done.stderr == b""
    assert done.returncode in (0, _cli.OUTPUT_CLOSED)  # argparse ignores a failed write itself.


def test_another_broken_pipe_is_not_hidden(monkeypatch):
    def fail(_words):
        raise BrokenPipeError

    monkeypatch.setattr(_cli, "_run", fail)
    with pytest.raises(BrokenPipeError):
        _cli.main([])
