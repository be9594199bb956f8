"""Which broker a cloud runs while ``broker`` is unset."""

import os

import pytest

from hetertrain_cloud.control.settings import CloudSettings
from hetertrain_core.base.config import load
from hetertrain_core.transport.brokers.broker import EmbeddedBroker


def has_run(state, kinds):
    """Leave the files of these brokers' starts, in this order."""
    for at, kind in enumerate(kinds, 1):
        file = state / "managed-broker" / "mosquitto.conf"
        if kind == "embedded":
            EmbeddedBroker(state / "broker", 1883)
            (file,) = (state / "broker").iterdir()
        file.parent.mkdir(exist_ok=True)
        file.touch()
        os.utime(file, (at, at))


@pytest.mark.parametrize(
    ("before", "given", "expected"),
    [
        ((), {}, ("managed", 8883)),
        (("managed",), {}, ("managed", 8883)),
        (("embedded",), {}, ("embedded", 1883)),
        (("embedded",), {"broker_port": 1900}, ("embedded", 1900)),
        (("embedded", "managed"), {}, ("managed", 8883)),
        (("managed", "embedded"), {}, ("embedded", 1883)),
        (("embedded",), {"broker": "managed"}, ("managed", 8883)),
        (("embedded",), {"broker": "external", "broker_port": 443}, ("external", 443)),
        ((), {"broker": "mosquitto-acl"}, ("mosquitto-acl", 1883)),
    ],
)
def test_only_a_cloud_that_last_ran_the_embedded_broker_keeps_it(tmp_path, before, given, expected):
    has_run(tmp_path, before)

    settings = load(CloudSettings, {"state_directory": str(tmp_path)} | given, None).settings

    assert (settings.broker, settings.broker_port) == expected


def test_the_default_state_directory_counts_and_a_brokers_exported_files_do_not(
    tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "state" / "broker").mkdir(parents=True)
    (tmp_path / "state" / "broker" / "acl").touch()
    assert CloudSettings().broker == "managed"

    EmbeddedBroker(tmp_path / "state" / "broker", 1883)
    assert CloudSettings().broker == "embedded"
