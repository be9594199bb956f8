"""A package has code and what its task lists. It never has a secret, or a part's state."""

import base64
import hashlib
import json
import secrets

import pytest
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    NoEncryption,
    PrivateFormat,
    pkcs12,
)

from hetertrain_core.base.errors import TaskError
from hetertrain_core.releases.packages.packages import files_of
from tests.support.nodes.publishers import ANNA

PLAIN, LOCKED = NoEncryption(), BestAvailableEncryption(b"phrase")
PEM = ANNA.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, PLAIN)
SECRETS = {
    "pem": PEM,
    "windows": PEM.replace(b"\n", b"\r\n"),
    "encrypted": ANNA.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, LOCKED),
    "traditional": ANNA.private_bytes(Encoding.PEM, PrivateFormat.TraditionalOpenSSL, LOCKED),
    "ssh": ANNA.private_bytes(Encoding.PEM, PrivateFormat.OpenSSH, PLAIN),
    "tpm": PEM.replace(b"PRIVATE", b"TSS2 PRIVATE"),
    "der": ANNA.private_bytes(Encoding.DER, PrivateFormat.PKCS8, PLAIN),
    "encrypted-der": ANNA.private_bytes(Encoding.DER, PrivateFormat.PKCS8, LOCKED),
    "pkcs12": pkcs12.serialize_key_and_certificates(b"anna", ANNA, None, None, LOCKED),
    "json": json.dumps({"key": PEM.decode()}).encode(),
    "across-blocks": bytes((1 << 20) - 40) + PEM,
    "generated": base64.urlsafe_b64encode(bytes(range(32))).rstrip(b"=") + b"\n",
    "login": f'token = "htt_{"0" * 16}_{secrets.token_urlsafe(32)}"'.encode(),
    "enrolment": f"htc.{'0' * 16}.{secrets.token_urlsafe(24)}.{'0' * 64}".encode(),
    **{name: f"{name}{'x' * 34}".encode() for name in ("hf_", "hf_oauth_", "api_org_")},
    "hf-jwt": b"hf_jwt_%b" % b"eyJa.b-",
    "password": b"chosen by a person",
    "ca.passphrase": b"chosen by a person",
    "hetertrain.toml": b"[common]",
}
WORKING_FOLDER = {
    "fuel/data/car-1/trips.csv": "1",
    "car-1.token": "1",
    "car.dbc": "1",
    "state/control/owner.lock": "",
    "state/control/authority/authority.key": PEM,
    "state/jobs/fuel/code/other.py": "",
    "car-1/node.key": PEM,
    "car-1/state/car-1/owner.lock": "",
    "car-1/state/car-1/packages/other/task.py": "",
    "car-2/node.key": PEM,
    "car-2/state/car-2/data/trips.csv": "1",
    "env/pyvenv.cfg": "",
    "env/bin/activate_this.py": "",
    "conda/conda-meta/history": "",
    "conda/lib/os.py": "",
}


def write(folder, files):
    for name, content in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(content.encode() if isinstance(content, str) else content)


def listing(*names):
    return {"task.py": f"PACKAGE_FILES = {list(names)}"}


def refusal(source):
    with pytest.raises(TaskError) as raised:
        files_of(source)
    return raised.value


def bundle(folder, files):
    """Write a library as pip does."""
    write(folder, files)
    digests = {name: hashlib.sha256(content).digest() for name, content in files.items()}
    rows = [f"{n},sha256={base64.urlsafe_b64encode(d).decode()[:-1]},1" for n, d in digests.items()]
    write(folder, {"lens-1.dist-info/RECORD": "\n".join([*rows, "../notes.txt,,"])})


@pytest.mark.parametrize("entry", ["task.py", "__init__.py"])
def test_a_working_folder_gives_only_its_own_code(tmp_path, entry):
    code = {entry: "", "nets/plugin.py": "", "nets/fast.so.1": ""}
    write(tmp_path, WORKING_FOLDER | code)
    (tmp_path / "drives").symlink_to(tmp_path / "fuel")

    assert set(files_of(tmp_path).values()) == {tmp_path / name for name in code}


@pytest.mark.parametrize("source", ["", "task.py"])
def test_the_task_and_its_imports_list_files_folders_and_patterns(tmp_path, source):
    code = {
        "task.py": "import nets.deep\nPACKAGE_FILES = ('a[1].txt', 'tables', '*.dbc')",
        "nets/deep.py": "PACKAGE_FILES: list[str] = ['weights.pt', '../b.txt']",
    }
    listed = ("a[1].txt", "b.txt", "tables/x/y.csv", "car.dbc", "nets/weights.pt")
    others = ("tables/.env", ".old.dbc", "weights.pt", "trips.csv")
    write(tmp_path, code | dict.fromkeys(listed + others, ""))
    write(tmp_path, {"another.py": "PACKAGE_FILES = ['trips.csv']"})

    assert files_of(tmp_path / source).keys() - {"another.py"} == {*code, *listed}


@pytest.mark.parametrize("name", SECRETS)
def test_a_secret_in_a_listed_folder_is_refused_and_not_repeated(tmp_path, name):
    write(tmp_path, listing("tables") | {f"tables/{name}": SECRETS[name]})

    assert (error := refusal(tmp_path)).code == "private_file"
    assert f"tables/{name}" in str(error)
    assert SECRETS[name][-30:].decode("latin-1") not in str(error)


@pytest.mark.parametrize(
    "text",
    [
        f"KEY = {PEM!r}",
        "KEY = (\n{}\n)".format("\n".join(map(repr, PEM.decode().splitlines(keepends=True)))),
        f"login('hf_{'x' * 34}')",
    ],
    ids=["bytes", "lines", "token"],
)
def test_a_secret_in_the_code_is_refused(tmp_path, text):
    write(tmp_path, {"task.py": text})

    assert refusal(tmp_path / "task.py").code == "private_file"


@pytest.mark.parametrize("name", ["state", "state/jobs", "car-2/state", "**/*.csv", "env"])
def test_state_and_environments_are_refused_even_if_they_are_listed(tmp_path, name):
    write(tmp_path, WORKING_FOLDER | listing(name))

    assert refusal(tmp_path).code == "private_file"


def test_a_vehicle_that_is_enrolled_into_the_tasks_folder_keeps_its_data(tmp_path):
    write(tmp_path, {"node.key": PEM, "state/car/data/trips.csv": "1", "task.py": ""})
    assert list(files_of(tmp_path)) == ["task.py"]

    write(tmp_path, listing("state"))
    assert refusal(tmp_path).code == "private_file"


def test_a_module_is_not_imported_from_a_state_directory(tmp_path):
    write(tmp_path, WORKING_FOLDER | {"task.py": "import state.jobs.fuel.code.other"})

    assert refusal(tmp_path / "task.py").code == "private_file"


@pytest.mark.parametrize("name", ["link", "link/a.txt", "tables", "*/b.txt"])
def test_nothing_is_packed_through_a_link(tmp_path, name):
    write(tmp_path, {"away/a.txt": "", "own/tables/c.txt": ""})
    write(tmp_path / "own", listing(name))
    (tmp_path / "own/link").symlink_to(tmp_path / "away")
    (tmp_path / "own/tables/b.txt").symlink_to(tmp_path / "away/a.txt")

    assert "is a link" in str(refusal(tmp_path / "own"))


@pytest.mark.parametrize(
    "text",
    [
        *(listing(name)["task.py"] for name in ("missing", "../a.txt", "/etc/hosts", ".env", "")),
        "PACKAGE_FILES = 'a.txt'",
        "PACKAGE_FILES = [NAME]",
        "PACKAGE_FILES = []\nPACKAGE_FILES += ['a.txt']",
        "PACKAGE_FILES = []\nPACKAGE_FILES.append('a.txt')",
        "class Mine:\n    PACKAGE_FILES = ['a.txt']",
    ],
)
def test_a_list_that_cannot_be_followed_is_refused(tmp_path, text):
    write(tmp_path, {"a.txt": "", "own/a.txt": "", "own/.env": "", "own/task.py": text})

    assert refusal(tmp_path / "own").code == "task_invalid"


def test_what_only_resembles_a_secret_is_packed(tmp_path):
    files = {
        "parser.py": 'MARKS = "-----BEGIN PRIVATE KEY-----", "-----END PRIVATE KEY-----"',
        "example.txt": "-----BEGIN RSA PRIVATE KEY-----\nMIIEvQ...\n-----END RSA PRIVATE KEY-----",
        "hub.py": "hf_hub_url(hf_oauth_scopes, hf_jwt_key)",
        "password.py": "pass",
        "answers.key": "0 1 2",
        "public.pem": PEM.replace(b"PRIVATE", b"PUBLIC"),
        "digest.txt": "0" * 64,
    }
    write(tmp_path, files | listing("*"))

    assert files_of(tmp_path).keys() == {*files, "task.py"}


@pytest.mark.parametrize("place", ["", "bundle-linux-aarch64/"])
def test_a_bundle_has_what_pip_installed_without_key_files(tmp_path, place):
    library = {"lens/__init__.py": b"", "lens/.libs/tls.so": PEM, "lens/table.bin": b"1"}
    bundle(tmp_path / "own" / place, library | {"lens/tests/node.key": PEM})
    write(tmp_path / "own", {"task.py": "", f"{place}lens/trips.csv": "1", "notes.txt": ""})
    write(tmp_path, {"notes.txt": ""})

    names = {place + name for name in (*library, "lens-1.dist-info/RECORD")}
    assert files_of(tmp_path / "own").keys() == {"task.py", *names}


def test_a_key_that_was_written_into_a_bundled_library_is_refused(tmp_path):
    bundle(tmp_path, {"lens/settings.py": b""})
    write(tmp_path, {"task.py": "", "lens/settings.py": f"KEY = {PEM!r}"})

    assert refusal(tmp_path).code == "private_file"
