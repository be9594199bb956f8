"""Fleet statistics in one process: API, commands, leader, key holder and the agents' own code."""

from __future__ import annotations

import json
from contextlib import nullcontext
from dataclasses import replace
from xml.etree import ElementTree

import numpy as np
import pytest

from hetertrain._cli import main
from hetertrain_cloud.client.parsing import parse
from hetertrain_cloud.control.db.query_tables import Addressee
from hetertrain_cloud.control.queries import opening, rules
from hetertrain_cloud.key_holder.holder import KeyHolder, describe_ledger
from hetertrain_cloud.key_holder.key_holders import KeyHolders, NamedKeyHolder
from hetertrain_cloud.operator import calls
from hetertrain_cloud.operator.queries import query_commands
from hetertrain_cloud.schemas.queries import QuestionShown
from hetertrain_cloud.server.leader.asker import REPEAT_SECONDS
from hetertrain_cloud.text import query_text
from hetertrain_core.base.errors import ControlError, KeyHolderError, SettingsError
from hetertrain_core.identity.signing import signed
from hetertrain_core.privacy.masking import make_report
from hetertrain_core.privacy.reports import Report
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.frames import pack
from hetertrain_core.protocol.messages import NodeState
from hetertrain_core.storage.ledger import MemoryLedger
from hetertrain_core.transport import mqtt
from tests.support.builders import make_state
from tests.support.cloud.asked_fleet import ASKED, NUM_VEHICLES, PATH, Fleet, is_near
from tests.support.cloud.clients import api_client
from tests.support.cloud.control import code, control_plane
from tests.support.cloud.depot import relay
from tests.support.cloud.queries import light_agent


@pytest.fixture
def fleet(tmp_path, monkeypatch):
    with control_plane(tmp_path) as bench:
        yield Fleet(bench, monkeypatch)


@pytest.mark.slow
def test_a_question_gets_its_result_and_leaves_no_report_and_no_key(fleet):
    refusing = fleet.settings["car-0"].model_copy(update={"statistics_files": ()})
    fleet.agents["car-0"] = light_agent(refusing)
    (fleet.settings["car-1"].directory / "data" / "trips.csv").unlink()
    assert fleet.ask()["key_holder"] == "cloud (the cloud is trusted)"

    shown = fleet.run()

    assert (shown["state"], shown["answered"], shown["refused"]) == ("done", 23, 1)
    assert shown["refusals"] == {"its owner lists no statistics_files": 1}
    (column,) = shown["result"]
    assert column["mean"]["high"] - column["mean"]["low"] < 100
    for name, truth in {"vehicles": 22, "rows": 44, "mean": 500, "std": 250}.items():
        assert is_near(column[name], truth), name
    assert all(
        map(is_near, [each["share"] for each in column["histogram"]], [0.5, 0.5, 0, 0], strict=True)
    )
    assert sorted(fleet.asked) == sorted(fleet.agents)
    assert [account["is_pending"] for account in fleet.accounts("car-1")] == [False]
    with fleet.plane.database.read() as transaction:
        assert transaction.query(Addressee).count() == 0
    assert fleet.client.delete(f"{PATH}/q").status_code == 204
    trail = fleet.client.get("/api/v1/audit", params={"kind": "question"}).json()["items"]
    actions = [entry["action"].removeprefix("question_") for entry in reversed(trail)]
    assert actions == ["created", "opened", "closed", "done", "deleted"]
    assert fleet.ask()["state"] == "planning"
    assert fleet.run()["state"] == "done"  # The same name, under another plan.


@pytest.mark.slow
def test_parked_vehicles_are_asked_when_they_return_and_silent_ones_ever_more_seldom(fleet):
    fleet.online -= {f"car-{number}" for number in range(5)}
    fleet.agents["car-5"] = lambda _frame: ()  # As an agent that knows no questions.
    fleet.ask(hours=48)
    assert fleet.run(ticks=40, seconds=15)["answered"] == 18
    assert fleet.asked.count("car-5") == 3
    assert "car-0" not in fleet.asked
    refused = fleet.client.post(f"{PATH}/q/close")
    assert code(refused) == "too_few_answers"
    assert "18 answers" in refused.json()["detail"]

    fleet.online |= {"car-0", "car-1"}
    assert fleet.run(seconds=3600)["answered"] == 20
    assert fleet.client.post(f"{PATH}/q/close").json()["state"] == "closing"

    assert fleet.run()["state"] == "done"


@pytest.mark.slow
def test_too_few_answers_in_time_give_a_message_and_no_number(fleet):
    fleet.online = {"car-0", "car-1"}
    fleet.ask(hours=1)
    shown = fleet.run(seconds=1000)
    assert (shown["state"], shown["result"]) == ("failed", None)
    assert shown["problem"] == "2 vehicles of 24 answered, and a result needs 20"
    assert [plan["batches"] for plan in fleet.ledger()] == [0]


@pytest.mark.slow
def test_labels_and_a_sample_select_vehicles_and_no_other_spends_anything(fleet):
    shown = fleet.ask(labels={"region": "north"}, sample=20)
    assert (shown["eligible"], shown["sampled"]) == (21, 20)
    assert fleet.run()["state"] == "done"
    assert len(fleet.asked) == 20
    assert not {"car-21", "car-22", "car-23"} & set(fleet.asked)
    fleet.asked.clear()
    fleet.ask(name="early", enough=20)
    fleet.run()
    assert 20 <= len(fleet.asked) <= 22


@pytest.mark.slow
def test_vehicles_at_a_gateways_own_broker_answer_with_and_without_a_job(fleet):
    fleet.behind = {"car-0", "car-1"}
    fleet.online = fleet.online - fleet.behind | {"edge-1"}
    jobless = NodeState(
        node="car-1", job="none", cell="edge-1", tier="t2", role="vehicle", is_online=True
    )
    heartbeat = mqtt.Received(topics.state("car-1", "none", "edge-1"), pack(jobless))
    fleet.plane.live.broker_error = "starting"
    fleet.plane.live.broker_error = ""
    assert fleet.gateway.handle_south(heartbeat, 0.0)
    relay(fleet.plane.live, "edge-1", make_state("car-0"))
    fleet.ask()
    assert fleet.run()["answered"] == NUM_VEHICLES
    assert [account["is_pending"] for account in fleet.accounts("car-1")] == [False]


@pytest.mark.slow
def test_a_bad_reply_costs_no_other_vehicle_its_answer(fleet):
    def alter(reply):
        report = Report.decode(reply.report)
        damaged = report.envelope.model_copy(update={"sealed": bytes(80)})
        changed = {
            "car-0": make_report(fleet.plan, "car-9", 1, np.zeros(8)).encode(),
            "car-1": b"junk",
            "car-2": report.model_copy(update={"envelope": damaged}).encode(),
        }
        if reply.node == "car-3":  # In another's name, with its own key.
            return signed(replace(reply, node="car-4"), "", "", fleet.settings["car-3"].signer())
        return fleet.resigned(reply, report=changed.get(reply.node, reply.report))

    fleet.alter, fleet.online = alter, fleet.online - {"car-23"}
    fleet.ask(enough=20)
    shown = fleet.run(ticks=8, seconds=15)
    assert (shown["state"], shown["answered"], shown["refused"]) == ("open", 19, 3)
    assert shown["refusals"]["its report is malformed"] == 2

    fleet.online.add("car-23")

    assert is_near(fleet.run()["result"][0]["mean"], 500)


@pytest.mark.slow
def test_a_report_that_spoils_the_sum_gives_no_result(fleet):
    def alter(reply):
        report = Report.decode(reply.report)
        masked = (np.frombuffer(report.masked, "<u4") + (reply.node == "car-0") * 2**30).astype(
            "<u4"
        )
        spoilt = report.model_copy(update={"masked": masked.tobytes()})
        return fleet.resigned(reply, report=spoilt.encode())

    fleet.alter = alter
    fleet.ask()
    shown = fleet.run()
    assert (shown["state"], shown["result"]) == ("failed", None)
    assert "impossibly large" in shown["problem"]


@pytest.mark.slow
def test_lost_replies_kills_and_an_absent_key_holder_cost_no_privacy_and_no_answer(
    fleet, monkeypatch
):
    totals = []

    def killed(_change, _question, opened):
        totals.append(opened.total.tolist())
        raise SystemExit

    def absent(*_arguments, **_options):
        raise KeyHolderError("key_holder_unreachable", "it is down")

    fleet.alter = lambda _reply: None
    fleet.ask()
    assert fleet.run()["answered"] == 0
    fleet.alter = lambda reply: reply
    with monkeypatch.context() as patch:
        patch.setattr(KeyHolder, "open", absent)
        shown = fleet.run(seconds=REPEAT_SECONDS / 3)
    assert (shown["state"], shown["problem"]) == ("closing", "key_holder_unreachable: it is down")
    for _ in range(2):
        fleet.restart()
        with monkeypatch.context() as patch, pytest.raises(SystemExit):  # noqa: PT012
            patch.setattr(opening, "_conclude", killed)
            fleet.run()
    fleet.restart()

    shown = fleet.run()

    assert totals[0] == totals[1]
    assert (shown["state"], shown["problem"], shown["answered"]) == ("done", "", NUM_VEHICLES)
    assert [account["reports"] for account in fleet.accounts("car-0")] == [1]
    assert [plan["batches"] for plan in fleet.ledger()] == [1]


@pytest.mark.slow
def test_only_the_leader_asks_and_a_cancelled_question_loses_its_key(fleet, monkeypatch):
    fleet.ask()
    with monkeypatch.context() as patch:
        patch.setattr(type(fleet.plane.leadership), "term", None)
        assert fleet.run()["state"] == "planning"
    assert code(fleet.client.delete(f"{PATH}/q")) == "question_state"
    assert fleet.client.post(f"{PATH}/q/cancel").json()["state"] == "cancelled"
    assert code(fleet.client.delete(f"{PATH}/q")) == "question_ending"
    fleet.run()
    assert fleet.asked == []
    assert fleet.client.delete(f"{PATH}/q").status_code == 204


@pytest.mark.slow
def test_what_cannot_be_asked_is_refused_with_its_cause(fleet, monkeypatch):
    column = ASKED["columns"][0]
    for changed, expected in (
        ({"file": "../node.key"}, "within the vehicles' data folder"),
        ({"file": "logs/**/*.csv"}, "cannot have **"),
        ({"file": "logs/*.xlsx"}, "files, not .xlsx"),
        ({"columns": [column | {"low": 2000}]}, "must be below the upper"),
        ({"columns": [column, column | {"name": "Metres"}]}, "named twice"),
        ({"epsilon": 1e-9}, "raise epsilon"),
        ({"enough": 30, "sample": 25}, "would wait for 30 answers, but asks 25 vehicles"),
        ({"labels": {"region": "south"}}, "3 active vehicles with these labels"),
        ({"key_holder": "nobody"}, "unknown key holder nobody"),
    ):
        refused = fleet.client.post(PATH, json=ASKED | changed)
        assert refused.status_code in (409, 422)
        assert expected in refused.text
    viewer = fleet.bench.client("viewer")
    assert code(viewer.post(PATH, json=ASKED)) == "right_missing"
    fleet.ask()
    assert code(viewer.post(f"{PATH}/q/cancel")) == "right_missing"
    assert code(fleet.client.post(PATH, json=ASKED)) == "question_exists"
    assert [each["name"] for each in viewer.get(PATH).json()["items"]] == ["q"]
    for bound in ("UNFINISHED_MAX", "QUESTIONS_MAX"):
        with monkeypatch.context() as patch:
            patch.setattr(rules, bound, 1)
            assert code(fleet.client.post(PATH, json=ASKED | {"name": "r"})) == "too_many_questions"


@pytest.mark.slow
def test_a_swamped_question_is_previewed_as_such_and_may_still_be_asked(fleet):
    preview = fleet.client.post("/api/v1/question-previews", json=ASKED | {"epsilon": 0.5})
    assert preview.json()["is_swamped"]
    assert fleet.ask(epsilon=0.5)["state"] == "planning"


@pytest.mark.slow
def test_three_vehicles_answer_about_a_file_for_each_trip(fleet):
    for node in ("car-21", "car-22", "car-23"):
        settings = fleet.settings[node].model_copy(update={"statistics_files": ("*.csv",)})
        (settings.directory / "data" / "more.csv").write_text("metres\n1750\n1750\n")
        fleet.agents[node] = light_agent(settings)
    fleet.ask(file="*.csv", labels={"region": "south"}, vehicles_min=3, epsilon=100)

    shown = fleet.run()

    assert (shown["state"], shown["answered"]) == ("done", 3)
    assert shown["result"][0]["vehicles"]["value"] > 1.5
    assert "only the noise" in query_text.caveats(parse(QuestionShown, shown))


@pytest.mark.slow
def test_a_key_holder_that_needs_more_vehicles_refuses_before_any_is_asked(fleet, monkeypatch):
    strict = NamedKeyHolder(name="trustee", port=KeyHolder(MemoryLedger()), is_independent=True)
    monkeypatch.setattr(KeyHolders, "reach", lambda *_: strict)
    fleet.ask(vehicles_min=3)
    shown = fleet.run()
    assert (shown["state"], fleet.asked) == ("failed", [])
    assert "batches of 20 or more, not 3" in shown["problem"]


@pytest.mark.slow
def test_nobody_pays_for_a_question_whose_key_holder_has_lost_its_plan(fleet, monkeypatch):
    def absent(*_arguments):
        raise SettingsError("its ledger is missing")

    fleet.online = set()
    fleet.ask()
    assert fleet.run()["state"] == "open"
    fleet.restart()
    fleet.online = set(fleet.agents)
    monkeypatch.setattr(KeyHolders, "reach", absent)
    shown = fleet.run()
    assert (shown["state"], shown["problem"], fleet.asked) == ("open", "its ledger is missing", [])
    new = NamedKeyHolder(
        name="cloud", port=KeyHolder(ledger := MemoryLedger()), is_independent=False
    )
    monkeypatch.setattr(KeyHolders, "reach", lambda *_: new)

    shown = fleet.run(seconds=15)

    assert (shown["state"], fleet.asked) == ("failed", [])
    assert "lost the query's plan" in shown["problem"]
    assert [plan["state"] for plan in describe_ledger(ledger, 1e-6)["plans"]] == ["ended"]


@pytest.mark.slow
def test_nobody_is_asked_once_refusals_leave_too_few_for_a_result(fleet):
    fleet.online = {f"car-{number}" for number in range(5)}
    for node in fleet.online:
        fleet.agents[node] = light_agent(
            fleet.settings[node].model_copy(update={"statistics_files": ()})
        )
    fleet.ask()
    fleet.run()
    fleet.online = set(fleet.agents)

    shown = fleet.run()

    assert (shown["state"], len(fleet.asked)) == ("failed", 5)
    assert shown["problem"] == "5 vehicles of 24 refused, and a result needs 20 answers"


@pytest.mark.slow
def test_the_commands_show_errors_first_and_then_progress_a_result_and_a_plot(
    fleet, monkeypatch, capsys, tmp_path
):
    monkeypatch.setattr(calls, "connect", lambda _: nullcontext(api_client(fleet.client)))
    monkeypatch.setattr(query_commands, "sleep", lambda _: fleet.run(1))
    words, plot = ["stats", "trips.csv", "--column", "metres=0:2000"], tmp_path / "plot.svg"
    assert main([*words, "--epsilon", "0.5", "--dry-run"]) == 0
    assert "noise will dominate all but the counts" in capsys.readouterr().out
    plot.write_text("mine")
    words += ["--column", "<b>=0:1", "--epsilon", "50", "--name", "q", "--plot", str(plot)]
    assert main(words) != 0
    assert fleet.client.get(PATH).json()["items"] == []
    plot.unlink()

    assert main(words) == 0

    out, err = capsys.readouterr()
    assert err.index("Expected errors with 24 answers") < err.index("q is open until")
    for text in ("the cloud is trusted", "95 % interval", "█", "Vehicles weigh equally"):
        assert text in out
    assert "<b>, clamped to 0 to 1" in ElementTree.parse(plot).getroot().itertext()
    assert main(["query", "show", "q", "--json", "--plot", str(plot)]) == 0
    assert json.loads(capsys.readouterr().out)["result"][1]["vehicles"]["value"] < 5
    assert main(["query", "list"]) == 0
    assert "metres, <b>" in capsys.readouterr().out
    fleet.ask(name="r")
    assert main(["query", "cancel", "r"]) == 0
    assert main(["query", "show", "r", "--wait"]) == ControlError.exit_code
    assert "r has no result: it was cancelled" in capsys.readouterr().err
