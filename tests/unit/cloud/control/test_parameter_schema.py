"""The control plane loads a task only once to learn its parameters."""

import time
from concurrent.futures import ThreadPoolExecutor

from hetertrain_cloud.control.training import parameters


def test_simultaneous_requests_for_a_schema_load_the_task_once(monkeypatch):
    loads = []

    def load(task, *_):
        loads.append(task)
        time.sleep(0.05)
        return {"properties": {}}

    monkeypatch.setattr(parameters, "_ask", load)
    with ThreadPoolExecutor(4) as pool:
        found = list(pool.map(parameters.schema_of, ["slow:Task"] * 4, [None] * 4))
    assert (found, loads) == ([{"properties": {}}] * 4, ["slow:Task"])
