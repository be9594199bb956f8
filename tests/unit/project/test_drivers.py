"""A state machine changes only through its own methods, so its file shows all that changes it."""

import ast

from tests.support.paths import ROOT

DRIVING = "cloud/hetertrain_cloud/aggregator", "edge", "lab", "shared/hetertrain_core/link"
MACHINES = {"machine", "_machine", "turns", "roster", "broadcaster"}
"""The names under which that code holds ``Aggregator``, ``Gateway``, ``Turns`` and their like."""


def assignments_to_machines(source: str) -> list[str]:
    """Return each target of an assignment in ``source`` that lies within a machine."""
    return [
        ast.unparse(node)
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.Attribute | ast.Subscript)
        and isinstance(node.ctx, ast.Store)
        and MACHINES.intersection(ast.unparse(node.value).split("."))
    ]


def test_no_driver_assigns_to_an_attribute_of_its_machines() -> None:
    paths = [path for folder in DRIVING for path in (ROOT / folder).rglob("*.py")]
    found = {path: assignments_to_machines(path.read_text(encoding="utf-8")) for path in paths}

    assert {path: targets for path, targets in found.items() if targets} == {}


def test_an_assignment_within_a_machine_is_found_and_one_of_a_machine_is_not() -> None:
    source = "self.machine = build()\nself.turns.epoch, now = 1, 2\nmachine.fleet.ceiling += 1"

    assert sorted(assignments_to_machines(source)) == ["machine.fleet.ceiling", "self.turns.epoch"]
