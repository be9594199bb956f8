"""A Mosquitto that cannot read its files leads to the rules for AppArmor."""

import re
from pathlib import Path

import pytest

from hetertrain_core.base.errors import TransportError
from hetertrain_core.transport.brokers import apparmor
from hetertrain_core.transport.brokers.mosquitto import Mosquitto
from hetertrain_edge.shard.service import OPTIONS


def test_the_error_has_the_rules_for_the_real_folder(tmp_path, monkeypatch):
    program, folder = tmp_path / "mosquitto", tmp_path / "state [1]"
    program.write_text("#!/bin/sh\necho 'Error: Unable to open config file mosquitto.conf.'\n")
    program.chmod(0o700)
    folder.mkdir()
    (tmp_path / "link").symlink_to(folder)
    monkeypatch.setenv("PATH", str(tmp_path))
    broker = Mosquitto(tmp_path / "link", "127.0.0.1", 1, lambda _: OPTIONS, "--port")
    with pytest.raises(TransportError, match=r"/etc/apparmor\.d/local/mosquitto") as caught:
        broker.start(0.0)
    assert rf'"{tmp_path}/state \1331\135/{{,**}}" r,' in str(caught.value)
    assert f'"{tmp_path}/node.key" r,' in str(caught.value)
    assert not apparmor.remedy("Error: Address already in use", folder, "")


@pytest.mark.parametrize(
    "folder", ["/etc/mosquitto/hetertrain", "/var/lib/hetertrain/managed-broker"]
)
def test_the_shipped_rules_cover_the_manuals_folders(folder):
    shipped = apparmor.SHIPPED_RULES.read_text().splitlines()
    assert set(apparmor.rules_for(Path(folder), "")) <= set(shipped)


def test_the_shipped_rules_cover_the_broker_of_the_depots_unit():
    unit = Path(__file__).parents[4] / "edge/systemd/hetertrain-depot.service"
    (name,) = re.findall(r"^StateDirectory=(.+)$", unit.read_text(), re.MULTILINE)
    needed = apparmor.rules_for(Path(f"/var/lib/{name}/NODE/broker"), "")
    needed.append(f'"/var/lib/{name}/NODE/{{authority.crt,node.key}}" r,')
    assert set(needed) <= set(
        apparmor.SHIPPED_RULES.read_text().replace("/*/", "/NODE/").split("\n")
    )
