"""How the console adds a gateway, and what it says of a node's key."""

import pytest

from hetertrain_cloud.console.screens import enrolment_tokens, node
from hetertrain_core.identity.security import load_or_make_key, make_request
from tests.support.cloud.centre import Centre
from tests.support.cloud.console import visit
from tests.support.cloud.control import JOB


@pytest.fixture
def admin(bench):
    client = bench.client()
    specification = JOB["specification"] | {"eligible_labels": {"road": "a9"}}
    client.post(
        "/api/v1/jobs", json={"name": "a9", "specification": specification}
    ).raise_for_status()
    return client


def add_gateway(bench, name, labels=""):
    """Send the dialog. Return the page's text, and the errors of its labels and its job."""
    errors = []

    async def act(page):
        fields = [page.field(label) for label in ("Labels, one per line", "Job")]
        page.fill("Name", name)
        page.fill("Labels, one per line", labels)
        await page.click("Create the token")
        errors.extend(filter(None, (field.props.get("error") for field in fields)))

    return visit(bench, enrolment_tokens.SCREEN, act, query={"role": "edge"}), errors


def tokens(admin):
    return admin.get("/api/v1/claims", params={"is_usable": True}).json()["items"]


def test_a_gateway_that_enrols_again_keeps_its_labels_and_gets_its_jobs(bench, admin):
    bench.enrol(admin, "stop", role="edge", labels={"owner": "city"})

    assert "--job a9" in add_gateway(bench, "stop")[0]
    assert [each["labels"] for each in tokens(admin)] == [{"owner": "city", "road": "a9"}]


def test_no_token_is_made_for_a_gateway_that_its_job_would_not_accept(bench, admin):
    assert add_gateway(bench, "stop", "road=a8")[1] == ["Job a9 requires road=a9."]
    assert tokens(admin) == []


def test_no_token_is_made_for_a_gateway_before_there_is_a_job(bench):
    assert add_gateway(bench, "stop")[1] == ["Create a job first."]


def test_a_dialog_that_outlasts_its_session_says_so_and_makes_no_token(bench, admin):
    async def act(page):
        page.fill("Fleet key's fingerprint", "a" * 64)
        bench.clock.move(days=30)
        await page.click("Create the token")

    assert "Your session has expired" in visit(
        bench, enrolment_tokens.SCREEN, act, query={"role": "vehicle"}
    )
    assert tokens(admin) == []


def test_a_shard_is_not_told_to_enrol_as_a_single_gateway(bench):
    Centre(bench).join("depot")
    text, _ = add_gateway(bench, "depot")
    assert ("claim_file" in text, "gateway enroll" in text) == (True, False)


@pytest.mark.parametrize(("store", "said"), [("tpm", "in a TPM"), ("file", "in a file")])
def test_a_nodes_page_says_where_its_key_is(bench, admin, tmp_path, store, said):
    request = make_request(load_or_make_key(tmp_path / "key"), "car", store=store)
    admin.post("/api/v1/enrolments", json={"claim": bench.claim(admin), "request": request})
    assert said in visit(bench, node.SCREEN, name="car")
