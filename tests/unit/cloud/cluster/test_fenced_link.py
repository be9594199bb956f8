"""Nothing leaves an aggregator before a conditional write that began after it was queued."""

from __future__ import annotations

import pytest
from pydantic import ValidationError

from hetertrain_cloud.cluster.fenced_link import GIVE_UP_SECONDS, HOLD_SECONDS, FencedLink
from hetertrain_cloud.cluster.lease import LEASE_SECONDS, LeaseError
from hetertrain_cloud.control.settings import CloudSettings
from hetertrain_cloud.store import bucket
from hetertrain_core.base.errors import SettingsError
from hetertrain_core.protocol.link_events import Outgoing


class Scene:
    def __init__(self):
        self.now, self.sent, self.meanwhile = 0.0, [], lambda: None
        self.link = FencedLink(self, lambda: self.meanwhile(), lambda: self.now)  # noqa: PLW0108

    def publish(self, outgoing):
        self.sent += [each.topic for each in outgoing]

    def queue(self, topic):
        self.link.publish((Outgoing(topic, b""),))

    def fail(self, error):
        def confirm():
            raise error

        self.meanwhile = confirm


def test_a_frame_that_is_queued_during_a_write_waits_for_the_next():
    scene = Scene()
    scene.queue("first")
    assert scene.sent == []
    scene.meanwhile = lambda: scene.queue("second")
    scene.link.send()
    assert scene.sent == ["first"]
    scene.link.send()
    assert scene.sent == ["first", "second"]


def test_a_process_that_was_paused_after_its_write_asks_again_and_sends_nothing():
    scene = Scene()
    scene.queue("version")
    scene.meanwhile = lambda: setattr(scene, "now", LEASE_SECONDS + 1)
    scene.link.send()
    scene.fail(LeaseError("ended"))
    scene.link.run()

    assert scene.sent == []
    with pytest.raises(LeaseError, match="ended"):
        scene.link.look()


def test_an_absent_database_is_shown_and_frames_wait_within_a_bound():
    scene = Scene()
    scene.fail(OSError("refused\nwith rows"))
    scene.queue("held")
    scene.link.send()
    scene.now = HOLD_SECONDS
    scene.queue("dropped")
    assert scene.link.look() == "the database has not confirmed the lease for 10 s: refused"

    scene.meanwhile = lambda: None
    scene.link.send()
    assert (scene.sent, scene.link.look()) == (["held"], "")
    scene.now += GIVE_UP_SECONDS + 1
    with pytest.raises(LeaseError, match="not confirmed"):
        scene.link.look()


SHARED = {
    "database_url": "postgresql://cloud@localhost/fleet",
    "store_url": "s3://models/fleet",
    "store_access_key_file": "access",
    "store_secret_key_file": "secret",
}


@pytest.mark.parametrize(
    ("changed", "why"),
    [
        ({"store_url": "models/fleet"}, "s3://BUCKET"),
        ({"store_url": "s3://models/../other"}, "s3://BUCKET"),
        ({"store_url": None}, "no effect without store_url"),
        ({"store_endpoint": "https://user:hunter2@localhost"}, "without credentials"),
        ({"store_secret_key_file": None}, "needs either"),
        ({"store_ambient_credentials": True}, "needs either"),
        ({"database_url": None}, "needs PostgreSQL"),
        ({"supervisor_name": "a b"}, "cannot name a supervisor"),
    ],
)
def test_settings_of_a_store_take_effect_or_are_refused(changed, why):
    CloudSettings(**SHARED)
    with pytest.raises(ValidationError, match=why) as refusal:
        CloudSettings(**SHARED | changed)
    assert "hunter2" not in str(refusal.value)


def test_an_empty_key_and_a_missing_library_are_named(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "access").write_text("key\n")
    (tmp_path / "secret").write_text("\n")
    with pytest.raises(SettingsError, match="store_secret_key_file secret must hold one key"):
        bucket.S3Bucket(CloudSettings(**SHARED))
    monkeypatch.setattr(bucket, "find_spec", lambda _name: None)
    with pytest.raises(SettingsError, match="needs the extra s3"):
        bucket.S3Bucket(CloudSettings(**SHARED))
