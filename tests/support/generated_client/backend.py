"""The backend of the guide ``docs/how-to/backend.md``, with nothing but a generated client.

It runs in the generator's environment, beside the package ``client``. It prints each command that
the signer or the vehicle must run, and reads a line once that is done.
"""

import json
import ssl
import sys
import time
from pathlib import Path

from client import AuthenticatedClient, models
from client.api.enrolment import create_enrolment_token
from client.api.jobs import change_job, create_job, show_job, start_job, upload_file
from client.api.releases import (
    create_release,
    list_vehicles,
    roll_back_release,
    show_release,
    sign_release,
)
from client.api.system import list_alerts
from client.types import File

URL, WAIT_SECONDS = sys.argv[1], float(sys.argv[2])
RULE = "mae <= 1.1 * current for 2h"
API = AuthenticatedClient(
    URL,
    token=Path("token").read_text().strip(),
    verify_ssl=ssl.create_default_context(cafile="authority.crt"),
    httpx_args={"trust_env": False},
    timeout=WAIT_SECONDS,
    raise_on_unexpected_status=True,
)


def call(operation, *names, **more):
    answer = operation.sync_detailed(*names, client=API, **more)
    assert not isinstance(answer.parsed, models.Problem), answer.parsed
    return answer


def wait_for(operation, name, condition):
    give_up_at = time.monotonic() + WAIT_SECONDS
    while not condition(found := call(operation, name).parsed):
        assert time.monotonic() < give_up_at, found
        time.sleep(1)
    return found


def elsewhere(command):
    sys.stdout.write(f"hetertrain {command}\n")
    sys.stdout.flush()
    assert sys.stdin.readline()


refused = list_alerts.sync(client=API)
assert (refused.code, refused.lacking_in) == ("right_missing", "token"), refused

made = call(create_enrolment_token, body=models.NewClaim(role=models.NewClaimRole.VEHICLE)).parsed
Path("enrolment-token").write_text(made.secret)
elsewhere(
    f"vehicle enroll --url {URL} --token-file enrolment-token --node car-2 --directory car-2 "
    f"--fleet-key {Path('fleet-key').read_text().strip()} --data fuel/data/car-1"
)
elsewhere("vehicle --config car-2/hetertrain.toml &")

# The guide's files have shown the dry run, so this job starts from their package alone.
wanted = json.loads(Path("dist/job.json").read_text())["specification"]
with Path("dist/files", wanted["package"]).open("rb") as package:
    call(upload_file, wanted["package"], body=File(package))
specification = models.JobSpecification(
    package=wanted["package"], stop_when="mae <= 1", evaluate_on_nodes=True, evaluation_seconds=5
)
call(create_job, body=models.NewJob(name="range", specification=specification))
read = call(show_job, "range")
read.parsed.specification.priority = 1
call(change_job, "range", body=read.parsed.specification, if_match=read.headers["ETag"])
call(start_job, "range")
job = wait_for(show_job, "range", lambda job: job.state == "completed")

new = models.NewRelease(job="range", version=job.best, watch=RULE, reports=20)
name = call(create_release, body=new).parsed.name
release = wait_for(show_release, name, lambda release: release.state != "exporting")
Path("release.json").write_text(json.dumps(release.to_dict()))
elsewhere(
    f"release sign {name} --from release.json --job range --version {job.best} --watch '{RULE}' "
    "--reports 20 --no-shadow --publisher pipeline > signature.json"
)
signature = models.NewSignature.from_dict(json.loads(Path("signature.json").read_text()))
call(sign_release, name, body=signature)
wait_for(list_vehicles, name, lambda page: "in_use" in [each.state for each in page.items])

call(roll_back_release, name, body=models.WhyBack(reason="a drill"))
wait_for(list_vehicles, name, lambda page: "taken_back" in [each.state for each in page.items])
