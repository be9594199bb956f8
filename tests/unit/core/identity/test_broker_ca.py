"""A broker's CA file may hold any root that TLS accepts."""

import ssl

import pytest
from cryptography import x509

from hetertrain_cloud.control.access.pki.authority import Authority
from hetertrain_core.base.errors import SettingsError
from hetertrain_core.identity.known_brokers import read_broker_ca
from hetertrain_core.identity.security import utc_now


@pytest.mark.filterwarnings("error")
def test_a_root_with_the_serial_number_zero_is_read_without_a_warning(tmp_path, monkeypatch):
    monkeypatch.setattr(x509, "random_serial_number", lambda: 1)
    der = ssl.PEM_cert_to_DER_cert(Authority(tmp_path / "ca", utc_now()).pem)
    version, one, zero = map(bytes.fromhex, ("a003020102", "020101", "020100"))
    assert version + one in der
    pem = ssl.DER_cert_to_PEM_cert(der.replace(version + one, version + zero))
    (file := tmp_path / "roots").write_text(f"# Főtanúsítvány\n{pem}", "utf-8", newline="\r\n")
    assert read_broker_ca(str(file)) == pem


@pytest.mark.parametrize("body", ["", "AAAA", "A", "é"])
def test_a_damaged_certificate_is_refused_beside_a_sound_one(tmp_path, body):
    sound = Authority(tmp_path / "ca", utc_now()).pem
    (file := tmp_path / "roots").write_text(f"{sound}{ssl.PEM_HEADER}\n{body}\n{ssl.PEM_FOOTER}")
    with pytest.raises(SettingsError, match="must hold certificates"):
        read_broker_ca(str(file))
