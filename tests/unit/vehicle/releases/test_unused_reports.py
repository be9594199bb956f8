"""Each line of the file of reports that does not count is counted, logged and shown."""

import json

import pytest
import structlog
from structlog.testing import LogCapture

from hetertrain._cli.doctor.run import CheckStatus
from hetertrain._inference.released import REPORTS_BYTES_MAX, find_release
from hetertrain_vehicle.releases.release_state import read_progress
from hetertrain_vehicle.releases.report_check import check_reports
from hetertrain_vehicle.releases.unused_reports import UnusedCause
from tests.support.nodes.car import Car
from tests.support.nodes.releases import make_release
from tests.support.paths import ROOT

GOOD, MANY = {"error": 1}, {f"metric_{index}": 1 for index in range(32)}


@pytest.fixture
def car(tmp_path, monkeypatch):
    """In the canary period of release 2, which compares it with release 1."""
    capture = LogCapture()
    log = structlog.wrap_logger(structlog.ReturnLogger(), [capture], structlog.BoundLogger)
    monkeypatch.setattr("tests.support.nodes.car.silent_logger", lambda: log)
    car = Car(tmp_path)
    car.logged = lambda: [e for e in capture.entries if e["event"] == "reports_skipped"]
    car.old, first, _ = make_release(car.store, 1)
    car.new, second, _ = make_release(car.store, 2, "error <= 1.1 * current for 9h")
    for release in (first, second):
        car.order(release)
        car.look()
    return car


def write(car, *reports):
    text = "".join((r if isinstance(r, str) else json.dumps(r)) + "\n" for r in reports)
    with (car.folder / "reports").open("a") as file:
        file.write(text.replace("NEW", car.new).replace("OLD", car.old))
    car.look(100)


def counts(car):
    return {cause: each.num for cause, each in read_progress(car.folder, None)[0].unused.items()}


def pair(release="NEW", shadow="OLD", candidate=GOOD, active=GOOD):
    return {"release": release, "shadow": shadow, "candidate": candidate, "active": active}


@pytest.mark.variations
@pytest.mark.parametrize(
    ("report", "cause", "detail"),
    [
        ('{"release": ', "malformed", "not JSON"),
        ("[1]", "malformed", "not a JSON object"),
        ({"metrics": GOOD}, "malformed", "lacks 'release'"),
        ({"release": "NEW", "metrics": {"error": "high"}}, "malformed", "error"),
        ({"release": "NEW", "metrics": 3}, "malformed", "numbers by name"),
        (pair(active={"mae": 1}), "malformed", "lacks 'error'"),
        ({"release": "NEW", "metrics": GOOD, "note": "x" * 70_000}, "too_long", "65,536"),
        ({"release": "current", "metrics": GOOD}, "unknown_release", "'current'"),
        ({"release": "\ud800\x1b", "metrics": {}}, "unknown_release", r"'\ud800\x1b'"),
        (pair(shadow="shadow"), "unknown_release", "'shadow'"),
        ({"release": "", "disagreement": None}, "unknown_release", "''"),
        ({"release": "NEW", "metrics": {"eror": 1}}, "unknown_metric", "'error'"),
        (pair(candidate={"mae": 1}, active={"mae": 1}), "unknown_metric", "'error'"),
        ({"release": "OLD", "metrics": MANY | GOOD}, "malformed", "too many"),
        (pair("OLD", "NEW"), "outdated", "current"),
        ({"release": "NEW", "shadow": "OLD", "disagreement": 0.1}, "outdated", "disagreement"),
        (pair(candidate={"error": None}), "no_reference", "finite"),
    ],
)
def test_a_line_that_does_not_count_is_counted_logged_and_shown(car, report, cause, detail):
    write(car, report, report)
    assert counts(car) == {cause: 2}
    assert [(each["cause"], each["count"]) for each in car.logged()] == [(cause, 2)]
    found = check_reports(car.folder.parent)
    assert f"slope: 2 {cause}" in found.found
    assert detail in found.found
    assert (found.status is CheckStatus.OK) == (cause in ("outdated", "no_reference"))


def test_the_lines_of_a_correct_application_all_count(car):
    own = [{"release": "NEW", "metrics": each} for each in ({}, {"error": None}, GOOD, {"ms": 3})]
    write(car, *own, "", pair(), pair(active={"error": None}), {"release": "OLD", "metrics": GOOD})
    assert (counts(car), car.logged()) == ({}, [])
    assert check_reports(car.folder.parent).status is CheckStatus.OK


def test_a_metric_beyond_those_that_a_release_keeps_is_named(car):
    write(car, *({"release": "OLD", "metrics": each} for each in (MANY, GOOD)))
    assert counts(car) == {"too_many_metrics": 1}


def test_a_report_for_a_release_that_the_application_says_it_cannot_run_is_named(car):
    (car.folder / "interfaces.json").write_text("[]")
    car.look()
    write(car, {"release": "NEW", "metrics": GOOD})
    assert counts(car) == {"unfit": 1}


def test_reports_for_a_full_file_are_counted_once_the_agent_runs_again(car, caplog):
    line = json.dumps({"release": car.new, "metrics": GOOD}).ljust(1023) + "\n"
    (car.folder / "reports").write_text(line * (REPORTS_BYTES_MAX // len(line)))
    for _ in range(50):
        find_release(car.folder).report(error=1)
    assert len(caplog.records) <= 2
    assert "is full" in check_reports(car.folder.parent).found
    assert car.look(100)[car.new].reports == 1024
    assert counts(car) == {"file_full": 50}
    assert not (car.folder / "reports").stat().st_size


def test_a_cause_is_logged_rarely_counted_over_a_restart_and_no_warning_once_it_is_fixed(car):
    for _ in range(12):
        write(car, "nonsense")
    assert len(car.logged()) == 2
    car.start()
    write(car, "nonsense")
    assert counts(car) == {"malformed": 13}
    car.drive(1, 1.0)
    car.look(4000)
    found = check_reports(car.folder.parent)
    assert (found.status, "13 malformed" in found.found) == (CheckStatus.OK, True)


def test_the_manual_explains_each_cause():
    page = (ROOT / "docs/reference/application.md").read_text()
    assert [cause for cause in UnusedCause if f"| `{cause}` |" not in page] == []
