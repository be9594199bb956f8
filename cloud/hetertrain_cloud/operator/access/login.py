"""``hetertrain login``: keeps the control plane's address, its authority and an API token in one
file of mode 0600, for the operator's commands; environment variables come first.

With single sign-on, the user signs in with any browser, and pastes the one-time code that it shows.
The terminal opens no port, so this also works over SSH. As in PKCE, the code is useless without a
random verifier that only this process knows.
"""

import argparse
import getpass
import hashlib
import json
import os
import re
import secrets
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from hetertrain._cli.table import print_json
from hetertrain_cloud import schemas
from hetertrain_cloud.client import routes
from hetertrain_cloud.client.parsing import as_sent, parse
from hetertrain_cloud.operator.answers import reading_answers
from hetertrain_cloud.operator.transport import Client
from hetertrain_core.base.config import read_text
from hetertrain_core.base.errors import ControlError, CredentialError, SettingsError
from hetertrain_core.base.text import printable
from hetertrain_core.base.toml_text import parse_toml

URL_VARIABLE, TOKEN_VARIABLE = "HETERTRAIN_CONTROL_URL", "HETERTRAIN_TOKEN"  # names
AUTHORITY_VARIABLE = "HETERTRAIN_AUTHORITY_FILE"
PATIENCE_SECONDS = 120.0
"""To try a task's parameters, a busy control plane may need a while."""
NOT_READY = 1
"""Exit code of the health check where something is wrong."""


def login_file() -> Path:
    """Return the file that ``login`` writes."""
    base = os.environ.get("XDG_CONFIG_HOME") or str(Path.home() / ".config")
    return Path(base) / "hetertrain" / "login.toml"


def connect(arguments: argparse.Namespace, *, sends_token: bool = True) -> Client:
    """Return a client of the control plane that is logged in at, or named by the environment.

    Without ``sends_token`` the client is anonymous, so that it can begin a session.

    Raises:
        CredentialError: there is neither.
        SettingsError: what was kept cannot be read.
    """
    from hetertrain_core.identity.control import ControlClient

    kept = _kept()
    url = arguments.url or os.environ.get(URL_VARIABLE) or kept.get("url")
    token = os.environ.get(TOKEN_VARIABLE) or kept.get("token")
    if not url or not token:
        raise CredentialError(
            "log in first: hetertrain login --url https://HOST:8443 --name NAME (or --sso); or set "
            f"{URL_VARIABLE} and {TOKEN_VARIABLE}"
        )
    http = ControlClient(
        url,
        authority_pem=trusted_authority(),
        token=token if sends_token else None,
        timeout_seconds=PATIENCE_SECONDS,
    )
    return Client(http)


@contextmanager
def reauthenticated(client: Client, arguments: argparse.Namespace) -> Iterator[tuple[Client, str]]:
    """Yield the client and the ``own_password`` with which the caller may change users.

    A local user gives their password. A single sign-on user logs in at the provider again.

    Raises:
        CredentialError: another user logged in at the provider.
        SettingsError: a single sign-on user gave a password file.
    """
    me = client.send(routes.who_am_i())
    if me.issuer is None:
        yield client, read_password(arguments.password_file, "Your own password: ")
        return
    if arguments.password_file is not None:
        raise SettingsError("you use single sign-on, so --password-file has no effect: omit it")
    with connect(arguments, sends_token=False) as session:
        sign_in(session, again=True)
        try:
            if (name := session.send(routes.who_am_i()).name) != me.name:
                raise CredentialError(f"the browser signed in as {name}, but you are {me.name}")
            yield session, ""
        finally:
            with suppress(ControlError):  # The change may have ended this session already.
                session.send(routes.log_out())


def _kept() -> dict[str, str]:
    path = login_file()
    try:
        return parse_toml(path.read_text(encoding="utf-8")) if path.exists() else {}
    except (OSError, ValueError) as error:
        raise SettingsError(f"cannot read {path}: {error}; log in again") from error


def trusted_authority() -> str | None:
    """Return the PEM certificates that commands trust, or None if they trust the system's."""
    file = os.environ.get(AUTHORITY_VARIABLE)
    if file is None:
        return _kept().get("authority")
    return read_text(Path(file), AUTHORITY_VARIABLE)


def run_login(arguments: argparse.Namespace) -> int:
    """Log in, or create the first admin; keep an API token for the commands that follow."""
    from hetertrain_core.identity.control import ControlClient, fetch_authority
    from hetertrain_core.identity.security import write_private

    uses_sso = getattr(arguments, "sso", False)
    if uses_sso and (arguments.password_file or arguments.bootstrap_file):
        raise SettingsError("--password-file and --bootstrap-file need --name instead of --sso")
    authority_file, bootstrap_file = _files(arguments)
    pem = None
    if arguments.authority_fingerprint is not None:
        pem = fetch_authority(arguments.url, arguments.authority_fingerprint)
    elif authority_file is not None:
        pem = read_text(authority_file, "the authority's certificate")
    with Client(ControlClient(arguments.url, authority_pem=pem)) as client, reading_answers():
        if uses_sso:
            sign_in(client)
            arguments.name = printable(
                client.send(routes.who_am_i()).name
            )  # For --as-publisher too.
        else:
            _log_in_with_password(client, arguments, bootstrap_file)
        rights = client.send(routes.who_am_i()).rights
        body = {"label": f"login of {arguments.name}", "scopes": rights, "days": arguments.days}
        token = client.send(routes.create_token(body=body)).secret
        client.send(routes.log_out())
        if not re.fullmatch(r"[!-~]+", token):
            raise ControlError("answer_invalid", "the control plane's API token is malformed")
    kept = {"url": arguments.url, "token": token} | ({} if pem is None else {"authority": pem})
    lines = [f"{key} = {json.dumps(value)}\n" for key, value in kept.items()]
    write_private(login_file(), "".join(lines).encode())
    sys.stderr.write(f"logged in as {arguments.name}; credentials saved in {login_file()}\n")
    return 0


def _log_in_with_password(
    client: Client, arguments: argparse.Namespace, bootstrap_file: Path | None
) -> None:
    first = None
    if bootstrap_file is not None:
        first = read_text(bootstrap_file, "the one-time token").strip()
    prompt = "Password: " if first is None else "New password (12 characters or more): "
    password = read_password(arguments.password_file, prompt)
    is_typed = first is not None and arguments.password_file is None and sys.stdin.isatty()
    if is_typed and read_password(None, "Again: ") != password:
        raise CredentialError("the two passwords differ")
    credentials = {"name": arguments.name, "password": password}
    if first is not None:
        client.send(routes.create_first_admin(body=credentials | {"token": first}))
    client.send(routes.log_in(body=credentials))


def _files(arguments: argparse.Namespace) -> tuple[Path | None, Path | None]:
    """Return the authority's certificate and the one-time token: as named, else the cloud's."""
    authority, token = arguments.authority_file, arguments.bootstrap_file
    if arguments.cloud_state is None:
        return authority, token
    control = arguments.cloud_state / "control"
    if not os.access(control, os.R_OK):
        raise SettingsError(f"cannot read {control}: give the state directory of a running cloud")
    offered = control / "bootstrap-token"
    return (
        authority or control / "authority" / "authority.crt",
        token or (offered if offered.exists() else None),
    )


def run_health(arguments: argparse.Namespace) -> int:
    """Say whether a control plane, its broker and the broker's rules are well; exit code 0: yes."""
    from hetertrain_core.identity.control import ControlClient

    pem = None
    if arguments.authority_file is not None:
        pem = read_text(arguments.authority_file, "the authority's certificate")
    with ControlClient(arguments.url, authority_pem=pem) as client:
        ready = parse(schemas.system.Readiness, client.ready())
    print_json(as_sent(ready))
    return 0 if ready.is_ready and not (ready.broker or ready.access) else NOT_READY


def add_health_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the flags of the health check."""
    parser.add_argument("--url", required=True, help="the control plane, https://HOST:PORT")
    parser.add_argument("--authority-file", type=Path, help="certificate of its CA")


def read_password(file: Path | None, prompt: str) -> str:
    """Read a password from a file, else ask for it."""
    if file is None:
        try:
            return getpass.getpass(prompt)
        except EOFError:
            raise SettingsError("no password was typed: give it in a file (see --help)") from None
    return read_text(file, "the password").rstrip("\n")


def add_login_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the flags of a login."""
    parser.add_argument("--url", required=True, help="the control plane, https://HOST:PORT")
    account = parser.add_mutually_exclusive_group(required=True)
    account.add_argument("--name", help="the name of a local account")
    account.add_argument(
        "--sso", action="store_true", help="sign in at your company's provider, with any browser"
    )
    parser.add_argument(
        "--password-file", type=Path, help="read the password from this file instead of prompting"
    )
    parser.add_argument(
        "--bootstrap-file", type=Path, help="create the first admin, with the token in this file"
    )
    parser.add_argument(
        "--cloud-state",
        type=Path,
        metavar="DIR",
        help="on the cloud's machine, its state directory: trust its authority, and become its "
        "first admin if it has none",
    )
    parser.add_argument(
        "--as-publisher",
        action="store_true",
        help="also run `publisher create` for this name, unless it is or was a publisher",
    )
    trust = parser.add_mutually_exclusive_group()
    trust.add_argument("--authority-file", type=Path, help="certificate of the fleet's authority")
    trust.add_argument(
        "--authority-fingerprint", help="its SHA-256, as from `openssl x509 -fingerprint -sha256`"
    )
    parser.add_argument("--days", type=int, default=30, help="how long to stay logged in (30)")


def sign_in(client: Client, *, again: bool = False) -> None:
    """Give a client a session by single sign-on.

    Args:
        client: a client without an API token.
        again: make the provider ask for credentials even if the browser has a session there.

    Raises:
        ControlError: the control plane has no single sign-on, or refuses the code.
        CredentialError: no code was entered.
    """
    issuer = client.send(routes.show_provider()).issuer
    verifier = secrets.token_urlsafe(32)
    challenge = hashlib.sha256(verifier.encode()).hexdigest()
    link = f"{client.http.url}/sso/login?{'again=1&' if again else ''}challenge={challenge}"
    sys.stderr.write(
        f"To sign in at {printable(issuer)}, open this link in a browser on any machine:\n\n"
        f"  {link}\n\nPaste the code that the browser shows: "
    )
    sys.stderr.flush()
    _open_browser(link)
    if not (code := sys.stdin.readline().strip()):
        raise CredentialError("no code was entered; a program without a user needs an API token")
    client.send(routes.log_in_with_code(body={"code": code, "verifier": verifier}))


def _open_browser(link: str) -> None:
    import webbrowser

    # Without a display, Python would start a text browser in this terminal.
    has_display = sys.platform != "linux" or {"DISPLAY", "WAYLAND_DISPLAY"} & os.environ.keys()
    if has_display and sys.stdin.isatty():
        # Some launchers return only when the browser is closed.
        threading.Thread(target=webbrowser.open, args=(link,), daemon=True).start()
