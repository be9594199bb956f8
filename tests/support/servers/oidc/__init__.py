"""An independent OpenID Connect provider on loopback, with TLS: npm's ``oidc-provider``."""

from __future__ import annotations

import json
import ssl
import subprocess
from pathlib import Path

from hetertrain_cloud.control.access.pki.authority import Authority, write_server
from hetertrain_core.identity.security import utc_now
from tests.support.programs import install
from tests.support.servers.ports import reserve_port
from tests.support.waiting import WAIT_SECONDS, wait_until

SECRET = "a secret: with+special%characters"
SPOILED = {
    "issuer": ({"claims": {"iss": "https://other.example.org"}}, "'iss'"),
    "audience": ({"claims": {"aud": "another-client"}}, "'aud'"),
    "nonce": ({"claims": {"nonce": "another"}}, "'nonce'"),
    "signature": ({"signature": "second"}, "bad_signature"),
    "expiry": ({"claims": {"exp": 1_700_000_000}}, "expired"),
}
"""Ways to spoil an ID token, as arguments of ``behave``, each with a word of its refusal."""


class IdentityProvider:
    """A provider with one client. It requires PKCE, and rotates refresh tokens at each use."""

    def __init__(self, directory: Path, *consoles: str) -> None:
        self.directory, self._consoles, port = directory, consoles, reserve_port()
        self.issuer = f"https://127.0.0.1:{port}"
        write_server(Authority(directory, utc_now()), directory, "tls", ("127.0.0.1",), utc_now())
        self.tls = ssl.create_default_context(cafile=directory / "authority.crt")
        self.settings = {
            "sso_issuer": self.issuer,
            "sso_client_id": "hetertrain",
            "sso_client_secret_file": str(directory / "secret"),
            "sso_ca_file": str(directory / "authority.crt"),
        }
        self.reset()
        node, packages = install("oidc-provider", "script/oidc-provider").splitlines()
        command = [node, Path(__file__).with_name("provider.mjs"), packages, str(port)]
        with (directory / "log").open("wb") as log:
            self._process = subprocess.Popen(command, cwd=directory, stdout=log, stderr=log)
        wait_until(self._listens, "the identity provider")

    def _listens(self) -> bool:
        log = (self.directory / "log").read_text()
        assert self._process.poll() is None, log
        return "listening" in log

    def reset(self) -> None:
        """Forget all accounts, requests and misbehaviour."""
        (self.directory / "secret").write_text(f"{SECRET}\r\n", encoding="utf-8-sig")
        (self.directory / "requests.jsonl").write_text("")
        self._state = {"accounts": {}, "answers": {}, "configuration": {}}
        self.configure(
            redirect_uris=[f"{url}/sso/callback" for url in self._consoles],
            secret=SECRET,
            method="client_secret_basic",
            key="first",
            kid="first",
            has_userinfo=True,
            refresh="with consent",
        )

    def configure(self, **changes: object) -> None:
        """Change the configuration that ``reset`` lists."""
        self.behave(configuration=self._state["configuration"] | changes)

    def set_account(self, subject: str, *groups: str, **claims: object) -> None:
        account = {"preferred_username": subject, "groups": groups} | claims
        self.behave(accounts=self._state["accounts"] | {subject: account})

    def omit_groups(self, subject: str) -> None:
        """Remove a user's last group as Keycloak and Okta do, which then send no claim."""
        self.behave(accounts=self._state["accounts"] | {subject: {"preferred_username": subject}})

    def remove_account(self, subject: str) -> None:
        self.behave(accounts=self._state["accounts"] | {subject: None})

    def behave(self, **changes: object) -> None:
        """Set ``is_down``, fixed ``answers`` by path, ``omits_id_token``, or the ``claims`` and
        ``signature`` of ID tokens.
        """
        self._state |= changes
        (self.directory / "state.new").write_text(json.dumps(self._state))
        (self.directory / "state.new").replace(self.directory / "state.json")

    def requests(self, **wanted: str) -> list[dict[str, str]]:
        """Return path and parameters of each request that has the wanted values."""
        lines = (self.directory / "requests.jsonl").read_text().splitlines()
        return [each for each in map(json.loads, lines) if wanted.items() <= each.items()]

    def close(self) -> None:
        self._process.kill()
        self._process.wait(WAIT_SECONDS)
