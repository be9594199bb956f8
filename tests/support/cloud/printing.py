"""What an operator's command prints."""

import argparse
from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from hetertrain_cloud.operator import calls
from hetertrain_cloud.operator.commands import COMMANDS
from tests.support.cloud.clients import stub_client


@pytest.fixture
def printed(monkeypatch, capsys):
    """Run a command against a cloud that has one answer."""

    def run(name, arguments, answer, stream="out"):
        if isinstance(answer, list):
            answer = {"items": answer, "next_cursor": None, "total": len(answer)}
        cloud = SimpleNamespace(get=lambda *_, **__: answer)
        monkeypatch.setattr(calls, "connect", lambda _: nullcontext(stub_client(cloud)))
        command, parser = next(c for c in COMMANDS if c.name == name), argparse.ArgumentParser()
        command.add_arguments(parser)
        command.run(parser.parse_args(arguments.split()))
        return getattr(capsys.readouterr(), stream)

    return run
