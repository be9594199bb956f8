"""Pages without NiceGUI, which say one thing: that an address is wrong, or that a page has failed.

NiceGUI's own pages for these need scripts that the console's policy forbids, and so stay blank.
"""

from string import Template

from fastapi import Request
from fastapi.responses import HTMLResponse

from hetertrain_cloud.console.gate import MOUNT, STATIC

_WAY_BACK = f'<a class="button button-primary" href="{MOUNT}/">Go to the overview</a>'


def notice(title: str, markup: str, status: int = 200) -> HTMLResponse:
    """Return a page with a title. The caller must escape both texts."""
    template = Template((STATIC / "notice.html").read_text(encoding="utf-8"))
    return HTMLResponse(template.substitute(title=title, content=markup), status)


def not_found(_request: Request, _error: Exception) -> HTMLResponse:
    """Answer a request for an address that no screen has."""
    return notice("This page does not exist", f"<p>Check the address.</p>{_WAY_BACK}", 404)


def failed(_request: Request, _error: Exception) -> HTMLResponse:
    """Answer a request whose screen has raised an error, which the server then logs."""
    text = "<p>The console has failed. The control plane's log has the cause.</p>"
    return notice("This page cannot be shown", text + _WAY_BACK, 500)
