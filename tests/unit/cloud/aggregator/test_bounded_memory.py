"""What an aggregator and a gateway hold does not grow with the number of updates."""

from __future__ import annotations

import gc
import sys
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from types import FunctionType, ModuleType

import numpy as np
import pytest

from hetertrain_cloud.aggregator.driver import LAG_COUNTED_MAX
from hetertrain_cloud.control.access.pki.authority import Authority
from hetertrain_cloud.store.new_version import NewVersion
from hetertrain_core.aggregation.update import Contribution
from hetertrain_core.identity import security
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.frames import pack
from hetertrain_core.protocol.transfer import Sender
from hetertrain_core.transport import mqtt
from tests.support.builders import make_state, make_update
from tests.support.cloud.jobs.job_driver import LAYOUT, start
from tests.support.nodes.gateway import Gateway
from tests.support.nodes.signers import NOW, signer

NODES = ("n0", "n1", "n2", "n3")
UPDATES = 100
"""More versions than ``max_lag``, so that every window is full."""
TIMES, PEAK_UPDATES = 4, 20
SLACK_BYTES = 2048
"""Less than a pointer for each further update."""


def reachable_bytes(root: object) -> int:
    """Add up the references and buffers that an object leads to, also through closures. The sizes
    of containers would not do: a dict of constant length grows and shrinks.
    """
    seen, todo, total = set(), [root], 0
    while todo:
        each = todo.pop()
        if id(each) in seen or isinstance(each, type | ModuleType):
            continue
        seen.add(id(each))
        if isinstance(each, str | bytes | bytearray | np.ndarray):
            total += sys.getsizeof(each)
            referents = [getattr(each, "base", None)]
        elif isinstance(each, FunctionType):
            referents = list(each.__closure__ or ())
        else:
            referents = gc.get_referents(each)
        total += 8 * len(referents)
        todo += referents
    return total


def growth_bytes(root: object, send: Callable[[int], None]) -> int:
    """Return by how much the peak of the last updates is above that of the early ones."""
    peaks = [0] * TIMES
    for number in range(TIMES * UPDATES):
        send(number)
        part, place = divmod(number, UPDATES)
        if place >= UPDATES - PEAK_UPDATES and part in (0, TIMES - 1):
            peaks[part] = max(peaks[part], reachable_bytes(root))
    return peaks[-1] - peaks[0]


@pytest.mark.slow
def test_an_aggregators_memory_does_not_grow_with_its_updates(tmp_path: Path) -> None:
    driver = start(tmp_path)
    driver.start(0.0)

    def send(number: int) -> None:
        node, now = NODES[number % len(NODES)], float(number)
        update = make_update(node, number // len(NODES), base_version=number)
        content = pack(replace(update, layout=LAYOUT.digest, run_id="run"))
        beat = pack(make_state(node))
        driver.take(mqtt.Received(topics.state(node, "fleet", "cloud"), beat), now)
        for message in Sender(node, update.seq, content, 1 << 16, 2, 0.0).due(now):
            driver.take(mqtt.Received(topics.up("fleet", "cloud", "t1", node), pack(message)), now)
        driver.tick(now)
        driver.cell.link.sent.clear()

    assert growth_bytes(driver, send) < SLACK_BYTES
    assert (driver.machine.checkpoint.version, driver.cell.refused) == (TIMES * UPDATES, {})


def test_a_gateways_memory_does_not_grow_with_its_updates(tmp_path: Path) -> None:
    gateway = Gateway(tmp_path)

    def send(number: int) -> None:
        node, seq, now = NODES[number % len(NODES)], number // len(NODES), 5.0 * number
        gateway.give_version(number, now)
        gateway.send(node, seq, number, now)
        gateway.driver.tick(now + 3)
        assert (gateway.verdicts(), gateway.forwarded()) == ([(node, seq, "merged")], 1)
        gateway.settle("merged", now + 4)
        gateway.north.sent.clear()
        gateway.south.sent.clear()

    assert growth_bytes(gateway.driver, send) < SLACK_BYTES


def test_work_that_gateways_delayed_is_counted_under_a_bounded_number_of_lags(
    tmp_path: Path,
) -> None:
    driver, newest = start(tmp_path), 3 * LAG_COUNTED_MAX
    model = driver.machine.model()
    model = replace(model, checkpoint=replace(model.checkpoint, version=newest))
    items = tuple(Contribution("n0", base, base, 1, 1, 1, 1.0) for base in range(newest))

    driver._count(NewVersion(model, items))

    assert sorted(driver.updates_by_lag) == list(range(LAG_COUNTED_MAX + 1))
    assert driver.updates_by_lag.total() == newest


def test_a_verifier_checks_a_certificate_once_and_forgets_the_least_recently_used(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    authority = Authority(tmp_path / "ca", NOW)
    signed = {node: signer(tmp_path, authority, node).sign(b"data") for node in NODES}
    verifier = security.Verifier(tmp_path / "ca" / "authority.crt")
    issued, checked = verifier._issued, []
    monkeypatch.setattr(security, "CERTIFICATES_MAX", 2)
    monkeypatch.setattr(verifier, "_issued", lambda der: checked.append(der) or issued(der))

    for node in ("n0", "n1", "n0", "n2", "n0", "n1"):
        assert verifier.check(node, None, b"data", *signed[node])

    assert checked == [signed[node][1] for node in ("n0", "n1", "n2", "n1")]
