"""``--accept`` lets a release go ahead despite a named refusal, and that is recorded."""

import json

import pytest

from hetertrain_cloud.store.records.headline_record import HEADLINE_NOTE
from tests.support.builders import note_text
from tests.support.cloud.control import code
from tests.support.cloud.releases import PATH, client, create, run, weights_only

__all__ = ["client", "run", "weights_only"]
pytestmark = pytest.mark.usefixtures("weights_only")
REVERSED = "mae >= 0.5 for 2h"
FINDING = (
    f"the --watch rule '{REVERSED}' accepts a bad model and rejects a good one, because lower mae "
    "is better"
)


@pytest.fixture(autouse=True)
def lower_mae_is_better(bench, client):
    del client  # It creates the job.
    headline = json.dumps({"name": "mae", "direction": "min"})
    note_text(bench.directory / "jobs" / "fleet", HEADLINE_NOTE.name, headline)


def acceptances(client):
    entries = client.get("/api/v1/audit").json()["items"]
    return [(e["actor"], e["after"]) for e in entries if e["action"] == "refusal_accepted"]


def test_a_refusal_says_what_is_known_the_remedy_and_how_to_accept_it(client, run):
    ran = run(f"release create fleet --watch '{REVERSED}'")
    assert (ran.code, ran.err) == (
        11,
        f"error[control_refused]: rule_reversed: {FINDING}. Compare with <=.\n"
        "To go ahead regardless, add --accept rule_reversed\n",
    )
    assert not client.get(PATH).json()["items"]
    assert "release_created" not in client.get("/api/v1/audit").text


def test_what_was_accepted_is_in_the_audit_trail_the_summary_and_the_signed_facts(
    client, run, tmp_path
):
    assert run(f"release create fleet --watch '{REVERSED}' --accept rule_reversed").code == 0
    assert acceptances(client) == [("a-admin", {"code": "rule_reversed", "text": FINDING})]
    assert f"Accepted     rule_reversed, by a-admin: {FINDING}\n" in run("release show fleet-1").out

    card = json.loads(run(f"release card fleet-1 --json --directory {tmp_path / 'out'}").out)
    (signed,) = card["signed"]["about"]["accepted"]
    assert (signed["text"], signed["by"], card["records"]["accepted"]) == (FINDING, "a-admin", [])
    page = (tmp_path / "out" / "fleet-1.md").read_text()
    assert "| Accepted | rule_reversed, by a-admin: " in page.partition("## Approvals")[0]


def test_accepting_what_does_not_apply_records_nothing(client):
    assert create(client, accept=["rule_reversed"])["origin"]["accepted"] == []
    assert not acceptances(client)


def test_an_unknown_code_is_answered_with_the_known_ones(client, run, capsys):
    refused = client.post(PATH, json={"job": "fleet", "accept": ["everything"]})
    assert (refused.status_code, code(refused)) == (422, "request_invalid")
    assert "rule_reversed" in refused.text
    for command in ("create fleet", "sign fleet-1", "promote fleet-1"):
        with pytest.raises(SystemExit, match="2"):
            run(f"release {command} --accept everything")
        assert "rule_reversed" in capsys.readouterr().err
