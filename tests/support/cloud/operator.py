"""The operator's commands with their real client, over a control plane in process."""

from __future__ import annotations

import argparse

from hetertrain_cloud.operator.commands import COMMANDS
from tests.support.cloud.clients import api_client


class Operator:
    """An admin at a terminal."""

    def __init__(self, bench, capsys):
        self.api, self.requests, self._capsys = bench.client(), [], capsys
        self.api.follow_redirects = False
        self.api.event_hooks["request"].append(self.requests.append)
        self.client = api_client(self.api)

    def run(self, name, *arguments):
        """Run a command, and return what it wrote to stdout and stderr."""
        command, parser = next(c for c in COMMANDS if c.name == name), argparse.ArgumentParser()
        command.add_arguments(parser)
        self._capsys.readouterr()
        command.run(parser.parse_args(arguments))
        return self._capsys.readouterr()
