"""The calls by which a terminal uses single sign-on. The browser's part is in the console."""

from fastapi import Depends, Response
from pydantic import Field

from hetertrain_cloud.client import routes
from hetertrain_cloud.control.access.sso import accounts
from hetertrain_cloud.control.api.convention import Plane, Router, party_of
from hetertrain_cloud.control.api.limits import limited
from hetertrain_cloud.control.api.users import LOGINS_PER_MINUTE, show_session
from hetertrain_cloud.control.db.room import Priority
from hetertrain_cloud.schemas.fields import Body, Line
from hetertrain_cloud.schemas.users import SessionShown, SsoShown

router = Router("users")


class TerminalCode(Body):
    """The proof that a terminal's user has signed in with a browser."""

    code: Line = Field(description="the one-time code that the browser showed")
    verifier: Line = Field(description="the random text whose SHA-256 was the `challenge`")


@router.serve(routes.show_provider)
def show_provider(plane: Plane) -> SsoShown:
    """Name the identity provider. The answer is 404 if there is no single sign-on."""
    return SsoShown(issuer=str(party_of(plane).settings.sso_issuer))


@router.serve(
    routes.log_in_with_code, Depends(limited("login", LOGINS_PER_MINUTE)), status_code=201
)
def log_in_with_code(body: TerminalCode, plane: Plane, response: Response) -> SessionShown:
    """Log in with the code that `/sso/login?challenge=HEX` showed; the answer sets a cookie."""
    with plane.stores.change(accounts.ACTOR, Priority.URGENT) as change:
        session, secret = accounts.redeem_code(change, body.code, body.verifier)
    return show_session(response, session, secret)
