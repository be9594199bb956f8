"""A vehicle that names a depot uses that depot's gateway for its job, and no other broker."""

import pytest

from hetertrain_core.base.errors import SettingsError
from hetertrain_vehicle.settings import VehicleSettings

DEPOT = "depot-1=depot.local:8883"


@pytest.mark.parametrize(("job", "cell"), [("", "depot-1"), ("fuel", "depot-1_fuel")])
def test_its_cell_follows_its_job_at_the_depots_address(job, cell):
    enrolled = {"authority_file": "ca", "tls_certificate_file": "crt"}
    settings = VehicleSettings(node="car", job=job, depot=DEPOT, **enrolled)
    assert (settings.state().cell, settings.follows_shard_list) == (cell, False)
    endpoint = settings.model_copy(update={"broker_websocket_path": "/mqtt"}).endpoint_in(cell)
    assert (endpoint.host, endpoint.port, endpoint.websocket_path) == ("depot.local", 8883, None)


@pytest.mark.parametrize(
    "given",
    [{"depot": "a:1"}, {"depot": "a=b"}, {"depot": "a/b=c:1"}, {"depot": DEPOT, "cell": "edge-1"}],
)
def test_a_malformed_depot_or_a_second_cell_is_refused(given):
    with pytest.raises(SettingsError):
        VehicleSettings(node="car", **given).state()
