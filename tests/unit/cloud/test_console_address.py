"""The address with which ``hetertrain cloud`` ends its start."""

import pytest

from hetertrain_cloud.control.settings import CloudSettings
from hetertrain_cloud.server.service import console_url

EVERYWHERE = "0.0.0.0"  # Nothing listens in this test.


@pytest.mark.parametrize(
    ("listen_host", "hosts", "host"),
    [
        ("127.0.0.1", "localhost,127.0.0.1", "localhost"),
        ("127.0.0.1", "cloud.example.org", "127.0.0.1"),
        (EVERYWHERE, "localhost,127.0.0.1", "localhost"),
        (EVERYWHERE, "localhost,*.example.org,cloud.example.org", "cloud.example.org"),
        ("::", "2001:db8::1", "[2001:db8::1]"),
        ("192.0.2.7", "localhost,127.0.0.1", "192.0.2.7"),
        ("192.0.2.7", "localhost,cloud.example.org", "cloud.example.org"),
    ],
)
def test_the_address_is_one_that_a_browser_can_open(listen_host, hosts, host):
    settings = CloudSettings(listen_host=listen_host, hosts=hosts, listen_port=0)
    assert console_url(settings, 9443) == f"https://{host}:9443"
