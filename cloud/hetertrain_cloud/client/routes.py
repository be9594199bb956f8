"""The API's operations that the commands and the console use.

Each operation's method, path and response are declared here alone. The server attaches a handler
with ``@router.serve(routes.show_job, READ)``, and ``client.send(routes.show_job("fuel"))`` returns
that handler's ``JobShown``. A response's model is imported on first use, so that a command starts
quickly.
"""

from typing import TYPE_CHECKING

from hetertrain_cloud import schemas
from hetertrain_cloud.client.request import Route
from hetertrain_cloud.schemas.pages import Page

if TYPE_CHECKING:
    import hetertrain_cloud.schemas.enrolment_tokens
    import hetertrain_cloud.schemas.fleet
    import hetertrain_cloud.schemas.jobs
    import hetertrain_cloud.schemas.nodes
    import hetertrain_cloud.schemas.production_error
    import hetertrain_cloud.schemas.queries
    import hetertrain_cloud.schemas.releases
    import hetertrain_cloud.schemas.spread
    import hetertrain_cloud.schemas.system
    import hetertrain_cloud.schemas.users
    import hetertrain_cloud.schemas.versions  # noqa: F401  # `schemas` loads them on first use

_VERSION = "/jobs/{name}/versions/{version}"
TASK_SECONDS = 1260.0
"""The cloud builds a task's model and converts weights to it, in two stages of ten minutes."""


def _no_json() -> type[None]:
    return type(None)


create_first_admin = Route("POST", "/bootstrap", lambda: schemas.users.UserShown)
log_in = Route("POST", "/sessions", lambda: schemas.users.SessionShown)
log_out = Route("DELETE", "/sessions/current", _no_json)
who_am_i = Route("GET", "/me", lambda: schemas.users.Me)
change_own_password = Route("PUT", "/me/password", _no_json)
list_users = Route("GET", "/users", lambda: Page[schemas.users.UserShown])
create_user = Route("POST", "/users", lambda: schemas.users.UserShown)
change_user = Route("PATCH", "/users/{name}", lambda: schemas.users.UserShown)
list_tokens = Route("GET", "/tokens", lambda: Page[schemas.users.TokenShown])
create_token = Route("POST", "/tokens", lambda: schemas.users.TokenMade)
revoke_token = Route("DELETE", "/tokens/{identifier}", _no_json)
list_filters = Route("GET", "/me/filters", lambda: schemas.users.Filters)
save_filter = Route("PUT", "/me/filters/{name}", lambda: schemas.users.FilterShown)
delete_filter = Route("DELETE", "/me/filters/{name}", _no_json)
show_provider = Route("GET", "/sso", lambda: schemas.users.SsoShown)
log_in_with_code = Route("POST", "/sso/sessions", lambda: schemas.users.SessionShown)

show_authority = Route("GET", "/authority", lambda: schemas.enrolment_tokens.Authority)
list_enrolment_tokens = Route("GET", "/claims", lambda: Page[schemas.enrolment_tokens.ClaimShown])
create_enrolment_token = Route("POST", "/claims", lambda: schemas.enrolment_tokens.ClaimMade)
show_enrolment_token = Route(
    "GET", "/claims/{identifier}", lambda: schemas.enrolment_tokens.ClaimShown
)
revoke_enrolment_token = Route("DELETE", "/claims/{identifier}", _no_json)

list_shards = Route("GET", "/cells", lambda: Page[schemas.fleet.CellShown])
show_shard = Route("GET", "/cells/{name}", lambda: schemas.fleet.CellShown)
drain_shard = Route("POST", "/cells/{name}/drain", lambda: schemas.fleet.CellShown)
resume_shard = Route("POST", "/cells/{name}/resume", lambda: schemas.fleet.CellShown)
remove_shard = Route("DELETE", "/cells/{name}", _no_json)

list_nodes = Route("GET", "/nodes", lambda: schemas.nodes.NodePage)
show_node = Route("GET", "/nodes/{name}", lambda: schemas.nodes.NodeShown)
explain_node = Route("GET", "/nodes/{name}/explanation", lambda: schemas.nodes.Explanation)
list_node_releases = Route("GET", "/nodes/{name}/releases", lambda: Page[schemas.nodes.NodeRelease])
list_node_events = Route("GET", "/nodes/{name}/events", lambda: Page[schemas.nodes.Happening])
change_node = Route("PATCH", "/nodes/{name}", lambda: schemas.nodes.NodeShown)
approve_node = Route("POST", "/nodes/{name}/approve", lambda: schemas.nodes.NodeShown)
revoke_node = Route("POST", "/nodes/{name}/revoke", lambda: schemas.nodes.NodeShown)
decommission_node = Route("POST", "/nodes/{name}/decommission", lambda: schemas.nodes.NodeShown)
forget_node = Route("POST", "/nodes/{name}/forget", lambda: schemas.nodes.Erasure)
act_on_nodes = Route("POST", "/nodes/actions", lambda: schemas.nodes.ActionResults)
read_node_log = Route("GET", "/nodes/{name}/log", lambda: schemas.nodes.LogTail)
list_node_recordings = Route(
    "GET", "/nodes/{name}/recordings", lambda: Page[schemas.nodes.NodeRecording]
)
show_node_contribution = Route(
    "GET", "/nodes/{name}/contribution", lambda: schemas.nodes.NodeContribution
)

show_fleet = Route("GET", "/fleet", lambda: schemas.fleet.Fleet)
list_positions = Route("GET", "/fleet/positions", lambda: schemas.fleet.Positions)
show_history = Route("GET", "/fleet/history", lambda: schemas.fleet.History)
list_gateways = Route("GET", "/gateways", lambda: Page[schemas.fleet.GatewayShown])

show_job_schema = Route("GET", "/job-schema", lambda: schemas.jobs.JobForm)
list_jobs = Route("GET", "/jobs", lambda: schemas.jobs.JobPage)
create_job = Route("POST", "/jobs", lambda: schemas.jobs.JobShown, TASK_SECONDS)
download_initial_model = Route("GET", "/initial-models/{source}", _no_json)
show_job = Route("GET", "/jobs/{name}", lambda: schemas.jobs.JobShown)
change_job = Route("PUT", "/jobs/{name}", lambda: schemas.jobs.JobShown, TASK_SECONDS)
delete_job = Route("DELETE", "/jobs/{name}", _no_json)
start_job = Route("POST", "/jobs/{name}/start", lambda: schemas.jobs.JobShown)
pause_job = Route("POST", "/jobs/{name}/pause", lambda: schemas.jobs.JobShown)
stop_job = Route("POST", "/jobs/{name}/stop", lambda: schemas.jobs.JobShown)
list_refusals = Route("GET", "/jobs/{name}/refusals", lambda: schemas.jobs.RefusalPage)
exclude_nodes = Route("POST", "/jobs/{name}/exclude", lambda: schemas.jobs.JobShown)
include_nodes = Route("POST", "/jobs/{name}/include", lambda: schemas.jobs.JobShown)
list_supervisors = Route("GET", "/supervisors", lambda: Page[schemas.system.SupervisorShown])
move_job = Route("POST", "/jobs/{name}/move", lambda: schemas.jobs.JobShown)

list_versions = Route("GET", "/jobs/{name}/versions", lambda: Page[schemas.versions.VersionShown])
list_metrics = Route("GET", "/jobs/{name}/metrics", lambda: list[schemas.jobs.Measurement])
show_milestones = Route("GET", "/jobs/{name}/milestones", lambda: schemas.versions.Milestones)
show_version = Route("GET", _VERSION, lambda: schemas.versions.VersionWithContributions)
list_groups = Route("GET", f"{_VERSION}/groups", lambda: Page[schemas.versions.Group])
show_spread = Route("GET", f"{_VERSION}/spread", lambda: schemas.spread.Spread)
list_results = Route("GET", f"{_VERSION}/results", lambda: Page[schemas.versions.ResultShown])
ready_model = Route("HEAD", f"{_VERSION}/model", _no_json)
download_model = Route("GET", f"{_VERSION}/model", _no_json)
keep_version = Route("POST", f"{_VERSION}/promote", lambda: schemas.jobs.JobShown)
roll_back = Route("POST", f"{_VERSION}/rollback", lambda: schemas.jobs.JobShown)

list_releases = Route("GET", "/releases", lambda: Page[schemas.releases.ReleaseShown])
list_models_in_use = Route("GET", "/fleet/models", lambda: schemas.releases.ModelsInUse)
preview_release = Route("POST", "/release-previews", lambda: schemas.releases.ReleasePreview)
create_release = Route("POST", "/releases", lambda: schemas.releases.ReleaseStory)
show_release = Route("GET", "/releases/{name}", lambda: schemas.releases.ReleaseStory)
list_vehicles = Route(
    "GET", "/releases/{name}/vehicles", lambda: Page[schemas.releases.VehicleShown]
)
measure_release = Route(
    "PUT", "/releases/{name}/measurement", lambda: schemas.releases.ReleaseStory
)
sign_release = Route("PUT", "/releases/{name}/signature", lambda: schemas.releases.ReleaseStory)
promote_release = Route("POST", "/releases/{name}/promote", lambda: schemas.releases.ReleaseStory)
retry_release = Route("POST", "/releases/{name}/retry", lambda: schemas.releases.ReleaseStory)
approve_release = Route("POST", "/releases/{name}/approve", lambda: schemas.releases.ReleaseStory)
roll_back_release = Route(
    "POST", "/releases/{name}/take-back", lambda: schemas.releases.ReleaseStory
)
announce_publishers = Route("PUT", "/publishers", _no_json)
show_proof = Route("GET", "/releases/{name}/proof", lambda: schemas.releases.Proof)
download_release_file = Route("GET", "/releases/{name}/files/{digest}", _no_json)
download_code = Route("GET", "/releases/{name}/code", _no_json)
list_production_errors = Route(
    "GET", "/releases/{name}/field", lambda: Page[schemas.production_error.FieldSampleShown]
)

preview_evaluation = Route(
    "POST",
    f"{_VERSION}/evaluation-previews",
    lambda: schemas.queries.QuestionPreview,
)
create_evaluation = Route("POST", f"{_VERSION}/evaluations", lambda: schemas.queries.QuestionShown)
preview_query = Route("POST", "/question-previews", lambda: schemas.queries.QuestionPreview)
create_query = Route("POST", "/questions", lambda: schemas.queries.QuestionShown)
list_queries = Route("GET", "/questions", lambda: Page[schemas.queries.QuestionListed])
show_query = Route("GET", "/questions/{name}", lambda: schemas.queries.QuestionShown)
close_query = Route("POST", "/questions/{name}/close", lambda: schemas.queries.QuestionShown)
cancel_query = Route("POST", "/questions/{name}/cancel", lambda: schemas.queries.QuestionShown)
delete_query = Route("DELETE", "/questions/{name}", _no_json)

list_alerts = Route("GET", "/alerts", lambda: schemas.system.Alerts)
list_entries = Route("GET", "/audit", lambda: Page[schemas.system.Entry])
verify_entries = Route("GET", "/audit/verification", lambda: schemas.system.Verification)
show_settings = Route("GET", "/settings", lambda: schemas.system.SettingsShown)
