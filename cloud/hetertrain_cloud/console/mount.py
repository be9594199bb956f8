"""NiceGUI's application under the control plane's, behind the gate."""

from fastapi import FastAPI, Request
from nicegui import app as pages
from nicegui import ui
from starlette.middleware.gzip import DEFAULT_EXCLUDED_CONTENT_TYPES, GZipMiddleware

from hetertrain_cloud.console import connection, notices, screens, sso
from hetertrain_cloud.console.client import ApiClient
from hetertrain_cloud.console.gate import MOUNT, STATIC, ConsoleGate, session_of
from hetertrain_cloud.console.view import register
from hetertrain_cloud.control.access.users import by_session

RECONNECT_SECONDS = 30.0
"""NiceGUI derives its pings from this time: a silent connection is replaced after 36 seconds."""
INCOMPRESSIBLE = (*DEFAULT_EXCLUDED_CONTENT_TYPES, "application/octet-stream")
"""Models among them: it would save 7 % of one, keep the server busy, and hide how large it is."""


def mount_console(app: FastAPI) -> None:
    """Serve the console at ``/console`` of an API's application; once in a process."""
    plane = app.state.plane

    def has_session(secret: str) -> bool:
        if not secret:
            return False
        with plane.database.read() as transaction:
            return by_session(transaction, secret, plane.now()) is not None

    def has_admin() -> bool:
        return plane.bootstrap_token() is None

    def client_of(request: Request) -> ApiClient:
        address = request.client.host if request.client else "unknown"
        return ApiClient(app, session_of(request.headers), address)

    app.include_router(sso.router)
    connection.listen()
    for screen in screens.ALL:
        register(screen, client_of, screens.ALL)
    # No bar at the top whenever the browser asks for a file: screens say themselves how they are.
    pages.config.quasar_config["loadingBar"]["skipHijack"] = True
    pages.add_exception_handler(404, notices.not_found)
    pages.add_exception_handler(Exception, notices.failed)
    pages.add_static_files("/static", STATIC, max_cache_age=0)
    ui.run_with(
        app,
        mount_path=MOUNT,
        title="Heter-Train",
        favicon=STATIC / "mark.svg",
        language="en-US",
        reconnect_timeout=RECONNECT_SECONDS,
        gzip_middleware_factory=None,
        tailwind=False,
        show_welcome_message=False,
        binding_refresh_interval=None,
    )
    app.add_middleware(
        ConsoleGate, has_session=has_session, has_admin=has_admin, has_sso=plane.sso is not None
    )
    app.add_middleware(
        GZipMiddleware, minimum_size=1024, compresslevel=6, exclude_content_types=INCOMPRESSIBLE
    )
