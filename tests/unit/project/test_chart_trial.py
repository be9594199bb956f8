"""How ``script/test-kubernetes`` judges a run, and that it takes no cluster by default."""

from __future__ import annotations

import json
import tomllib
from math import inf
from pathlib import Path

import pytest

from hetertrain_cloud.schemas.job_specification import JobSpecification
from tests.deploy.chart_trial import PRIVATE_OPTIONS, PRIVATE_VERSIONS, parse
from tests.deploy.training_record import Version, acknowledged, lost_and_repeated, pause_seconds

VERSIONS = [
    Version(1, 0.0, (("a", 1), ("b", 1))),
    Version(2, 90.0, (("a", 2), ("b", 2))),
    Version(3, 92.0, (("a", 3),)),
    Version(4, 122.0, (("a", 4),)),
    Version(5, 124.0, (("a", 4), ("b", 3))),
]


def test_a_pause_begins_with_the_last_version_before_the_disturbance() -> None:
    assert pause_seconds(VERSIONS, since=3) == 30.0
    assert pause_seconds(VERSIONS, since=3, node="b") == 34.0
    assert pause_seconds(VERSIONS, since=5) == pause_seconds(VERSIONS, since=3, node="c") == inf


def test_lost_and_repeated_updates_are_found() -> None:
    outcomes = {3: "merged", 7: "duplicate", 8: "rejected"}
    lines = [{"event": "update_settled", "seq": seq, "outcome": o} for seq, o in outcomes.items()]
    settled = acknowledged("b", "\n".join(["enrolled", *map(json.dumps, lines)]))
    assert lost_and_repeated(settled, VERSIONS) == ([("b", 7)], [("a", 4)])


def test_nothing_about_the_cluster_has_a_default(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (file := tmp_path / "file").touch()
    files = "kubeconfig database-password-file store-access-key-file store-secret-key-file"
    texts = "context hetertrain-image broker-image key-holder-image database-url store-url"
    names = f"{files} {texts} store-endpoint".split()
    whole = [f"--{name}={file}" for name in names]
    assert parse(whole).kubeconfig == file
    for name, word in zip(names, whole, strict=True):
        others = [each for each in whole if each != word]
        for words in (others, [*others, f"--{name}="]):
            with pytest.raises(SystemExit):
                parse(words)
            assert f"--{name}" in capsys.readouterr().err.splitlines()[-1]


def test_its_private_job_has_valid_options() -> None:
    privacy = JobSpecification.model_validate(tomllib.loads(PRIVATE_OPTIONS)).privacy
    assert privacy.versions == PRIVATE_VERSIONS
