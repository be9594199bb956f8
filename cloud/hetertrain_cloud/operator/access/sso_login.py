"""Single sign-on from a terminal.

The user signs in with any browser, and pastes the one-time code that it shows. The terminal opens
no port, so this also works over SSH. As in PKCE, the code is useless without a random verifier that
only this process knows.
"""

from __future__ import annotations

import hashlib
import os
import secrets
import sys
import threading

from hetertrain_cloud.client import routes
from hetertrain_cloud.operator.transport import Client
from hetertrain_core.base.errors import CredentialError
from hetertrain_core.base.text import printable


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
