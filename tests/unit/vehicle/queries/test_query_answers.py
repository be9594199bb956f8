"""A vehicle's side of fleet statistics: what it reads, what it refuses, and what leaves it."""

from __future__ import annotations

import gzip
import json
import os
import queue
import subprocess
import sys
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest

from hetertrain._cli import main
from hetertrain._cli.doctor.run import examine
from hetertrain_cloud.decisions.private_estimates import estimate
from hetertrain_cloud.text import query_text
from hetertrain_core.base.logging import silent_logger
from hetertrain_core.privacy.statistics import Column, Definition, answer_vector
from hetertrain_core.protocol.exchanges.queries import Reply, ReplyTaken
from hetertrain_core.protocol.frames import pack, unpack_as
from hetertrain_vehicle.commands.checks import vehicle_checks
from hetertrain_vehicle.queries import answering, disclosure, reading
from hetertrain_vehicle.queries.queries import AnsweringProcess, Queries
from tests.support.cloud.queries import DEFINITION, METRES, light_agent, read_here, vehicle
from tests.support.machine.kernels import at_python_start
from tests.support.privacy.queries import HOLDER, question, spent
from tests.support.waiting import WAIT_SECONDS, wait_until

TABLE = "metres,load\n500,1\n1500.5,2\n-7,3\n9000,4\n"
ANSWER = pytest.approx([1, 0.4, 0.000125, 0.625125, 0.25, 0.25, 0, 0.5], abs=1e-6)
ZEROS = [0.0] * DEFINITION.size


def about(file):
    return DEFINITION.model_copy(update={"file": file})


def logger(tmp_path, files, listed=("logs/*",)):
    """Return a vehicle with these files, of which the first is the oldest."""
    settings = vehicle(tmp_path, "car", None, statistics_files=listed)
    for number, (name, text) in enumerate(files.items()):
        path = settings.directory / "data" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        os.utime(path, (number, number))
    return settings


@pytest.mark.parametrize(
    "table",
    [
        TABLE,
        "Trips of May\n\nMetres;Load\n500;1\n1500,5;2\n-7;3\n9000;4\n",
        "metres,load\nm,kg\n500,1\n,5\nNA,6\nerror,7\ninf,8\n1500.5,2\n-7,3\n9000,4\n",
    ],
)
def test_an_answer_summarises_the_clamped_numbers_of_a_column(tmp_path, table):
    assert read_here(vehicle(tmp_path, "car", table), DEFINITION) == ANSWER


def test_no_answer_is_longer_than_the_clip():
    rng = np.random.default_rng(0)
    for values in ([2000.0] * 99, [-1e308], [1e308, -1e308], rng.normal(0, 3000, 50).tolist()):
        assert np.linalg.norm(answer_vector(DEFINITION, [values])) <= DEFINITION.clip


def test_a_column_that_is_missing_or_ambiguous_is_zeros_and_costs_no_other(tmp_path):
    others = [Column(name=name, low=0, high=1) for name in ("absent", "load")]
    definition = DEFINITION.model_copy(update={"columns": (METRES, *others)})
    settings = vehicle(tmp_path, "car", TABLE.replace(",3", ',"1,234"'))
    vector = read_here(settings, definition)
    assert vector[:8] == ANSWER
    assert vector[8:] == ZEROS * 2


def test_no_path_and_no_link_leads_out_of_what_the_owner_lists(tmp_path, monkeypatch):
    for name in ("../key", "/etc/hosts", "a/../b", "a\\b", "", "a\n"):
        with pytest.raises(ValueError, match="within the vehicles' data folder"):
            Definition(file=name, columns=(METRES,))
    with pytest.raises(ValueError, match="relative to the data folder"):
        vehicle(tmp_path, "car", None, statistics_files=("../trips.csv",))
    settings = vehicle(tmp_path, "car", None, statistics_files=("trips*",))
    data = settings.directory / "data"
    for target, expected in (
        (tmp_path / "trips-outside.csv", ZEROS),
        (data / "unlisted.csv", ZEROS),
        (data / "trips-may.csv", ANSWER),
    ):
        target.write_text(TABLE)
        (data / "trips.csv").unlink(missing_ok=True)
        (data / "trips.csv").symlink_to(target)
        assert read_here(settings, DEFINITION) == expected
    monkeypatch.setattr(reading, "FILE_BYTES_MAX", len(TABLE) - 1)
    assert read_here(settings, DEFINITION) == ZEROS


def test_nothing_outside_the_mask_tells_what_a_vehicle_has(tmp_path):
    tables = (TABLE, None, "", "load\n1\n", "metres\n", 'metres,load\n"1,2\n')
    seen = set()
    for number, table in enumerate(tables):
        (sent,) = light_agent(vehicle(tmp_path / str(number), "car", table))(pack(question()))
        reply = unpack_as(Reply, sent.frame)
        seen.add((sent.topic, len(sent.frame), replace(reply, report=b"")))
        assert reply.report
    assert len(seen) == 1


@pytest.mark.parametrize(
    ("settings", "asked", "reason"),
    [
        ({"statistics_files": ()}, question(), "lists no statistics_files"),
        ({"statistics_files": ("other.csv",)}, question(), "does not list this file"),
        ({"key_holder_fingerprint": "0" * 64}, question(), "pinned another key holder"),
        (
            {"key_holder_fingerprint": HOLDER.fingerprint, "max_epsilon": 0.5},
            question(),
            "allows ε = 0.5",
        ),
        ({}, question(definition=about("*.txt")), "lists no file that this pattern can match"),
        ({"statistics_files": ("*",)}, question(definition=about("**")), "cannot have **"),
        ({"statistics_files": ("*",)}, question(definition=about("a.MF4.gz")), "statistics read"),
        ({"statistics_files": ("*.xlsx",)}, question(definition=about("a*")), "statistics read"),
        ({}, question(size=3), "does not fit"),
        ({}, replace(question(), name="other"), "another purpose"),
        ({}, replace(question(), plan=b"junk"), "Signed"),
    ],
)
def test_a_refusal_names_its_cause_and_costs_nothing(tmp_path, settings, asked, reason):
    own = vehicle(tmp_path, "car", TABLE, **settings)
    (sent,) = light_agent(own)(pack(asked))
    reply = unpack_as(Reply, sent.frame)
    assert reason in reply.refusal
    assert not reply.report
    assert spent(own)["plans"] == []


def test_a_question_is_charged_once_over_repeats_and_restarts(tmp_path):
    settings, frame = vehicle(tmp_path, "car", TABLE), pack(question())
    first, again = light_agent(settings), light_agent(settings)
    assert first(frame) == first(frame) == again(frame)
    (plan,) = spent(settings)["plans"]
    assert plan["is_pending"]

    again(pack(ReplyTaken(node="car", plan=plan["plan"])))

    assert "sent all 1 reports" in unpack_as(Reply, again(frame)[0].frame).refusal
    assert spent(settings)["plans"] == [plan | {"is_pending": False}]
    assert spent(settings)["epsilon_spent"] == pytest.approx(1, abs=1e-4)


def test_no_work_starts_for_a_question_that_is_unsigned_anothers_or_unanswerable(tmp_path):
    settings, started = vehicle(tmp_path, "car", TABLE), []
    careful = Queries(settings, started.append, (None, lambda *_: False), silent_logger())
    trusting = Queries(settings, started.append, (None, None), silent_logger())
    careful.take(pack(question()), may_send=True)
    trusting.take(pack(replace(question(), node="other")), may_send=True)
    trusting.take(pack(question()), may_send=False)
    trusting.take(pack(ReplyTaken(node="car", plan="unasked")), may_send=True)
    assert started == []
    for name in "aab":
        trusting.take(pack(question(name)), may_send=True)
    assert started == [question("a")]


@pytest.mark.slow
def test_the_reading_process_gives_zeros_beyond_its_limits_and_always_uses_its_time(
    tmp_path, monkeypatch
):
    from pyarrow import parquet, table

    settings = vehicle(tmp_path, "car", TABLE, statistics_files=("*",), statistics_seconds=600)
    data, slept = settings.directory / "data", []
    parquet.write_table(table({"metres": [500, 1500.5, -7, 9000]}), data / "trips.parquet")
    (data / "bomb.csv.gz").write_bytes(gzip.compress(b"1\n" * (1 << 22)) * 80)
    monkeypatch.setattr(answering.time, "sleep", slept.append)
    files = {"trips.csv": ANSWER, "trips.parquet": ANSWER, "bomb.csv.gz": ZEROS, "no.csv": ZEROS}
    files["*.csv*"] = ANSWER
    for file, expected in files.items():
        slept.clear()
        definition = DEFINITION.model_copy(update={"file": file})
        assert answering.read_apart(settings, definition) == expected
        assert slept[-1] > 1
    hurried = settings.model_copy(update={"statistics_seconds": 0.001})
    assert answering.read_apart(hurried, DEFINITION) == ZEROS


@pytest.mark.slow
def test_an_agent_answers_in_a_process_and_loads_none_of_its_code(tmp_path):
    settings, ended = vehicle(tmp_path, "car", TABLE, statistics_seconds=1), queue.Queue()
    AnsweringProcess(settings, ended.put).start(question())
    assert unpack_as(Reply, ended.get(timeout=WAIT_SECONDS).output).report
    code = (
        "import sys, hetertrain_vehicle.cli, hetertrain_vehicle.agent\n"
        "assert not {'hetertrain._data.tables', 'hetertrain_core.privacy.plan'} & {*sys.modules}"
    )
    subprocess.run([sys.executable, "-c", code], check=True, timeout=WAIT_SECONDS)


def test_inspect_shows_what_may_be_asked_about_and_why_a_file_gives_zeros(tmp_path, capsys):
    data = vehicle(tmp_path, "car", TABLE).directory / "data"
    (data / "secret.csv").write_text(TABLE)
    words = ["vehicle", "inspect", "--statistics", "--node", "car"]
    words += ["--state-directory", str(tmp_path)]
    assert main(words) == 0
    assert "queries about tables are refused" in capsys.readouterr().out

    words += ["--statistics-files", "tr*.csv", "--statistics-files", "gone.csv", "--json"]
    assert main(words) == 0

    gone, together, trips = json.loads(capsys.readouterr().out)["statistics"]["files"]
    assert together["columns"] == trips["columns"]
    assert gone["problem"].endswith("gone.csv is not a file")
    assert trips["columns"][1] == {"name": "load", "rows": 4, "mean": 2.5, "std": 1.25**0.5}


TRIPS = {
    "logs/1.csv": "metres\n500\n1500.5\n",
    "logs/2.csv": "Load;Metres\n3;-7\n4;9000\n",
    "logs/3.csv": 'metres,load\n1,1\n"2"2,2\n"3"3,3\n4,4\n',
    "logs/4.csv": "load\n1\n",
}


def test_a_pattern_reads_each_listed_and_undamaged_file_once(tmp_path):
    others = dict.fromkeys(("logs/secret.csv", "logs/.5.csv", "logs/old/6.csv", "7.csv"), TABLE)
    settings = logger(tmp_path, TRIPS | others, ("logs/[0-9].csv", "logs/.*", "logs/*/*", "*"))
    logs = settings.directory / "data" / "logs"
    (logs / "8.csv").symlink_to("1.csv")
    (logs / "9.csv").symlink_to("secret.csv")
    assert read_here(settings, about("logs/*.csv")) == ANSWER


def test_a_name_that_looks_like_a_pattern_still_finds_its_file(tmp_path):
    settings = logger(tmp_path, {"logs/trip[1].csv": TABLE})
    assert read_here(settings, about("logs/trip[1].csv")) == ANSWER


def test_the_size_limit_holds_for_all_files_together_and_keeps_the_newest(tmp_path, monkeypatch):
    files = {"logs/a.csv": "metres\n1\n", "logs/b.csv": TABLE, "logs/c.csv": TABLE * 2}
    monkeypatch.setattr(reading, "FILE_BYTES_MAX", len(TABLE))
    assert read_here(logger(tmp_path, files), about("logs/*")) == ANSWER


def test_an_ambiguous_cell_in_one_file_empties_the_column_of_all(tmp_path):
    files = TRIPS | {"logs/5.csv": 'metres,load\n"1,234",1\n', "logs/6.csv": TABLE}
    assert read_here(logger(tmp_path, files), about("logs/*")) == ZEROS


def test_inspect_shows_a_pattern_as_it_is_answered_and_the_files_left_out(tmp_path):
    described = disclosure.describe(logger(tmp_path, TRIPS))
    rows = disclosure.rows_of(described)
    assert rows["logs/*: Metres"].startswith("4 rows, mean 2748.38")
    assert rows["logs/*"] == "3 of 4 files are read together"
    assert "unbalanced quotation marks" in rows["logs/*: without logs/3.csv"]


@pytest.mark.parametrize(
    ("listed", "file"),
    [("*", "*.parquet"), ("*.pq", "*"), ("*", "a.pq"), ("*", "a.csv"), ("*.csv", "*")],
)
def test_without_pyarrow_a_table_is_refused_whether_or_not_there_is_a_file(
    tmp_path, monkeypatch, listed, file
):
    monkeypatch.setitem(sys.modules, "pyarrow", None)
    settings = vehicle(tmp_path, "car", None, statistics_files=(listed,))
    reply = answering.answer(settings, question(definition=about(file)), read_here)
    assert "needs pyarrow" in reply.refusal
    assert spent(settings)["plans"] == []


@pytest.mark.parametrize("kind", ["text", "computed", "float32", "float16"])
@pytest.mark.parametrize(("low", "high", "bins"), [(3, 4.2, 12), (-1, 1, 20)])
def test_a_value_on_an_edge_is_in_the_bin_that_starts_there(tmp_path, kind, low, high, bins):
    from pyarrow import parquet, table

    values = [low + n * 0.1 for n in range(bins)]
    logged = [round(value, 1) for value in values]
    text = "\n".join(map(str, ["v", *(values if kind == "computed" else logged)]))
    settings, file = vehicle(tmp_path, "car", text, statistics_files=("*",)), "trips.csv"
    if kind.startswith("float"):
        file = "trips.parquet"
        parquet.write_table(
            table({"v": np.array(logged, kind)}), settings.directory / "data" / file
        )
    definition = Definition(file=file, columns=(Column(name="v", low=low, high=high),), bins=bins)

    vector = read_here(settings, definition)

    assert vector[4:] == [1 / bins] * bins
    assert [each.start for each in estimate(definition, vector, 1, 0)[0].histogram] == logged


def test_a_value_just_below_an_edge_stays_in_its_bin():
    assert answer_vector(DEFINITION, [[499.9999]])[4:] == [1, 0, 0, 0]


def test_an_edge_is_shown_as_it_is_used():
    assert query_text.span(125.125, 250.25) == "125.125 to 250.25"
    assert query_text.span(1000 / 3, 2000 / 3) == "333.33 to 666.67"
    assert query_text.span(-0.0, 2000.0) == "0 to 2,000"


@pytest.mark.parametrize("load_seconds", [0, 25])
@pytest.mark.parametrize(("lag_seconds", "reading_seconds"), [(0, 3), (0, 99), (0.5, 99), (99, 99)])
def test_an_answer_is_on_time_however_long_its_reader_runs_or_takes_to_die(
    tmp_path, monkeypatch, load_seconds, lag_seconds, reading_seconds
):
    now, kills = [0.0], []

    def spend(seconds, timeout=None):
        is_late = timeout is not None and seconds > timeout
        now[0] += timeout if is_late else seconds
        if is_late:
            raise subprocess.TimeoutExpired("reader", timeout)

    class Reader(subprocess.Popen):
        args = returncode = stdin = stdout = stderr = None

        def __init__(self, *_arguments, **_options):
            pass

        def communicate(self, _input, timeout):
            spend(reading_seconds, timeout)
            self.returncode = 0
            return json.dumps([1.0] * DEFINITION.size).encode(), None

        def kill(self):
            kills.append(now[0])

        def wait(self, timeout=None):
            spend(lag_seconds, timeout)

    monkeypatch.setattr(answering, "start_reader", lambda *_: spend(load_seconds) or Reader())
    monkeypatch.setattr(answering, "time", SimpleNamespace(monotonic=lambda: now[0], sleep=spend))
    vector = answering.read_apart(vehicle(tmp_path, "car", TABLE), DEFINITION)
    assert (vector == ZEROS) == (reading_seconds > 18)
    assert now == [load_seconds + 20]
    assert max(kills, default=0) <= load_seconds + 19


@pytest.mark.slow
def test_a_reader_that_loads_for_longer_than_it_may_read_still_answers(tmp_path, monkeypatch):
    """The clock jumps by a day as soon as the reader's interpreter runs."""
    started = tmp_path / "started"
    at_python_start(monkeypatch, tmp_path, f"open({str(started)!r}, 'w').close()")
    clock = SimpleNamespace(monotonic=lambda: 86_400.0 * started.exists(), sleep=lambda _: None)
    monkeypatch.setattr(answering, "time", clock)
    popen = subprocess.Popen

    def start(*arguments, **options):
        reader = popen(*arguments, **options)
        wait_until(started.exists, "the reader's interpreter")
        return reader

    monkeypatch.setattr(subprocess, "Popen", start)
    settings = vehicle(tmp_path, "car", TABLE, statistics_seconds=600)
    assert answering.read_apart(settings, DEFINITION) == ANSWER


@pytest.mark.parametrize(
    ("code", "seconds", "refusal"),
    [("os._exit(1)", WAIT_SECONDS, "has failed to load"), ("signal.pause()", 0, "has not loaded")],
)
def test_a_reader_that_does_not_load_costs_a_refusal_and_no_budget(
    tmp_path, monkeypatch, code, seconds, refusal
):
    at_python_start(monkeypatch, tmp_path, f"import os, signal; {code}")
    monkeypatch.setattr(answering, "LOAD_SECONDS", seconds)
    settings = vehicle(tmp_path, "car", TABLE)
    reply = answering.answer(settings, question())
    assert (refusal in reply.refusal, reply.report, spent(settings)["plans"]) == (True, b"", [])
    row = next(each for each in vehicle_checks(settings) if each.layers == ("statistics",))
    assert refusal in examine([row])["statistics"].found
