"""A console over a fleet of stepping nodes, and browsers that look at it, each as somebody."""

from __future__ import annotations

import hashlib
import queue
import ssl
import threading
from base64 import b64encode
from collections.abc import Iterator
from contextlib import suppress

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from playwright.sync_api import Browser, Page, Playwright, sync_playwright

from hetertrain_core.protocol import topics
from hetertrain_core.protocol.exchanges.reports import LogLines, LogRequest
from hetertrain_core.protocol.frames import pack, unpack
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.transport import mqtt
from tests.browser.looking import Looker, chromium
from tests.support.builders import make_state
from tests.support.cloud.control import PASSWORD
from tests.support.cloud.stored_query import store_result
from tests.support.processes.production import STEPPED, Production
from tests.support.waiting import WAIT_SECONDS

MARKUP = "<img src=x onerror=document.title='taken'>"
HEARTBEAT_SECONDS = 5.0


@pytest.fixture(scope="package")
def fleet(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Production]:
    """Two vehicles at work, one node that calls itself by markup, and an operator of each role."""
    chromium()  # Without a browser, the tests are skipped before a fleet has started.
    made = Production(tmp_path_factory.mktemp("console"), task=STEPPED)
    hostile: Hostile | None = None
    try:
        made.start()
        made.run("publisher", "create", "anna")
        made.create_job(pacing="fixed")
        for index in range(2):
            made.enrol(f"car-{index}")
            made.stepping_node(f"car-{index}")
        made.enrol("hostile", "vehicle", "--label", f"owner={MARKUP}")
        hostile = Hostile(made)
        hostile.start()
        password = str(made.directory / "password")
        files = ("--new-password-file", password, "--password-file", password)
        for role in ("operator", "viewer"):
            made.run("user", "create", role, "--role", role, *files)
        made.steps.until(
            lambda: made.contributors() >= {"car-0", "car-1"}, "updates of both vehicles"
        )
        made.steps.until(lambda: made.json("job", "status", "fleet")["best"], "a best version")
        made.run("release", "create", "fleet")
        store_result(made.directory / "cloud" / "control" / "control.db", "fleet", MARKUP)
        yield made
    finally:
        if hostile is not None:
            hostile.stop()
        made.stop()


class Hostile(threading.Thread):
    """A node that is enrolled, and whose every text is markup; it repeats itself until stopped."""

    def __init__(self, fleet: Production) -> None:
        super().__init__(daemon=True)
        self._stopping = threading.Event()
        inbox = topics.inbox("hostile")
        self._connection, self._events = fleet.connect("hostile", inbox)
        assert isinstance(self._events.get(timeout=WAIT_SECONDS), mqtt.Connected)

    def run(self) -> None:
        state = make_state(
            "hostile", doing=MARKUP, waiting_for=MARKUP, label=MARKUP, budgets=MARKUP
        )
        heartbeat = Outgoing(topics.state("hostile", "fleet", "cloud"), pack(state), retain=True)
        while not self._stopping.is_set():
            self._connection.publish((heartbeat,))
            with suppress(queue.Empty):
                self._hear(self._events.get(timeout=HEARTBEAT_SECONDS))

    def _hear(self, event: mqtt.Event) -> None:
        asked = unpack(event.frame) if isinstance(event, mqtt.Received) else None
        if isinstance(asked, LogRequest):
            lines = (f"first {MARKUP}", f"last {MARKUP}")
            said = LogLines(node="hostile", number=asked.number, is_shared=True, lines=lines)
            self._connection.publish((Outgoing(topics.log("hostile"), pack(said)),))

    def stop(self) -> None:
        self._stopping.set()
        self.join(WAIT_SECONDS)
        self._connection.stop()


@pytest.fixture(scope="package")
def playwright() -> Iterator[Playwright]:
    """Playwright; it runs a loop of its own, so it ends with this folder's tests."""
    with sync_playwright() as made:
        yield made


@pytest.fixture(scope="package")
def browser(playwright: Playwright, fleet: Production) -> Iterator[Browser]:
    """Debian's Chromium."""
    # A context's ignore_https_errors restarts a request after each certificate error, and Chromium
    # limits restarts (ERR_TOO_MANY_RETRIES). With this flag the handshake does not fail at all.
    flags = ["--no-sandbox", "--ignore-certificate-errors"]
    # Chromium caches a server's files only if it trusts the server's key.
    served = ssl.get_server_certificate(("localhost", fleet.port), timeout=WAIT_SECONDS)
    key = x509.load_pem_x509_certificate(served.encode()).public_key()
    digest = hashlib.sha256(key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo))
    flags.append(f"--ignore-certificate-errors-spki-list={b64encode(digest.digest()).decode()}")
    # A context's pages share one process, no spare process is started, and no GPU is emulated.
    flags += ["--process-per-site", "--renderer-process-limit=1"]
    flags += ["--disable-gpu", "--disable-software-rasterizer"]
    # A page lives for a second or two, so optimising its scripts or collecting them never pays.
    engine = "--no-maglev --no-turbofan --no-flush-bytecode --no-memory-reducer"
    heap = "--single-threaded-gc --min-semi-space-size=32 --initial-old-space-size=256"
    flags.append(f"--js-flags={engine} {heap}")
    made = playwright.chromium.launch(executable_path=chromium(), args=flags)
    yield made
    made.close()


@pytest.fixture(scope="package")
def looker(browser: Browser, fleet: Production) -> Iterator[Looker]:
    """Whoever opens pages of the console."""
    made = Looker(browser, fleet.url, PASSWORD)
    yield made
    made.close()


@pytest.fixture
def page(looker: Looker) -> Iterator[Page]:
    """A page of an admin; at its end nothing has gone wrong in it."""
    with looker.page("anna") as made:
        yield made
