"""The recorded cost of the tests stays within its budget."""

import json

from tests.support.paths import ROOT
from tests.support.plugins.cost_record import read_record, update_record

QUICK_SECONDS_MAX, CI_SECONDS_MAX = 700, 4100
"""CPU seconds on an AMD EPYC."""


def test_the_quick_run_and_ci_are_within_their_budgets():
    record = read_record()
    quick, slow = (sum(row[run] for row in record.values()) for run in ("quick", "slow"))

    assert [file for file in record if not (ROOT / file).exists()] == []
    assert 0 < quick <= QUICK_SECONDS_MAX
    assert quick + slow <= CI_SECONDS_MAX


def test_a_run_replaces_the_rows_of_its_files_and_keeps_the_others(tmp_path):
    ran, other = "tests/unit/project/test_costs.py", "tests/unit/project/test_ci.py"
    record, last_run = tmp_path / "costs.tsv", tmp_path / "run.jsonl"
    record.write_text(f"file\tquick\tslow\n{ran}\t9\t9\n{other}\t1\t2\ntests/gone.py\t3\t4\n")
    test = {"file": ran, "own_cpu_seconds": 0.5, "children_cpu_seconds": 1}
    runs = ("slow", "slow", "soak")
    last_run.write_text("\n".join(json.dumps(test | {"run": run}) for run in runs))

    update_record(record, last_run)

    assert read_record(record) == {other: {"quick": 1, "slow": 2}, ran: {"quick": 0, "slow": 3}}
