"""The cloud runs a package's code only in a sandbox."""

from types import SimpleNamespace

from hetertrain_cloud.control.jobs import job_input, suitability


def test_the_cloud_examines_a_package_in_a_sandbox(monkeypatch):
    monkeypatch.setattr(suitability, "examine_task", lambda sandbox, *_: sandbox)
    monkeypatch.setattr(job_input, "read_declaration", lambda sandbox, *_: sandbox)
    package, job = SimpleNamespace(unpack=lambda _: None), SimpleNamespace(parameters={})
    assert suitability._ask("task:Task", package, {}).reads == ()
    assert job_input._ask("task:Task", package, job).reads == ()
