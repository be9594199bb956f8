"""No name that a node receives leads to a file that is not meant for it."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
from pydantic import ValidationError

from hetertrain_core.base.errors import CredentialError, FrameError
from hetertrain_core.base.logging import silent_logger
from hetertrain_core.identity.check_in import CellJob
from hetertrain_core.identity.issued import verify_enrolment
from hetertrain_core.privacy.statistics import check_file_name
from hetertrain_core.protocol.exchanges.files import FileChunk, FileRequest
from hetertrain_core.protocol.frames import Message, pack, unpack
from hetertrain_core.protocol.messages import Assignment, WantedJob
from hetertrain_core.releases.files.downloads import Downloads
from hetertrain_core.releases.messages import Recall, Release
from hetertrain_core.releases.packages.packages import sign_release
from hetertrain_core.releases.release import Manifest
from hetertrain_vehicle.releases.assignment import JobChoice
from hetertrain_vehicle.releases.stored_assignment import FILE
from hetertrain_vehicle.settings import VehicleSettings
from tests.support.compat.stored import files
from tests.support.nodes.assignments import TASK, choice, order, taken
from tests.support.nodes.car import Car
from tests.support.nodes.enrolment import answer
from tests.support.nodes.files import NAME, uplink
from tests.support.nodes.owners_files import OWNERS_FILES, furnish, job_of
from tests.support.nodes.publishers import ANNA, FINGERPRINT, LIST
from tests.support.nodes.releases import make_release, whole_number

NO_NAMES = (*OWNERS_FILES, "/x", "a/b", "..", ".", "a\0", "a\n", f"{NAME}\n", f"\n{NAME}")
NO_DIGESTS = (*NO_NAMES, NAME[1:], NAME.upper(), f"{NAME}0", f"{NAME[:60]}.tmp")
LOG = silent_logger()


def assert_refused(*messages: Message) -> None:
    for message in messages:
        with pytest.raises(FrameError, match="header"):
            unpack(pack(message))


@pytest.mark.parametrize("package", NO_DIGESTS)
def test_an_order_whose_package_is_no_digest_is_refused(package: str) -> None:
    assert_refused(order(1, "air", package=package))


@pytest.mark.parametrize("package", ["", NAME])
def test_an_order_is_encoded_again_as_it_came(package: str) -> None:
    frame = pack(order(1, "air", package=package))

    assert pack(unpack(frame)) == frame


@pytest.mark.parametrize("package", OWNERS_FILES)
def test_such_an_order_that_an_earlier_release_kept_is_not_followed(
    tmp_path: Path, package: str
) -> None:
    furnish(tmp_path / "car-1")
    (tmp_path / "car-1" / FILE).write_bytes(pack(order(1, "air", package=package)))

    made = choice(tmp_path, fleet_key=FINGERPRINT, allow_weak_sandbox=True)

    assert (made.job, made.lacks) == (None, "")


@pytest.mark.parametrize("name", NO_DIGESTS)
def test_downloads_touch_and_ask_for_digests_only(tmp_path: Path, name: str) -> None:
    before, made = furnish(tmp_path), Downloads(tmp_path / "files", LOG)

    made.want([name, NAME])

    assert made.find(name) is None
    assert not made.verify(name)
    assert [unpack(each.frame).file for each in made.tick(uplink(), 0.0)] == [NAME]
    assert files(tmp_path) == before


@pytest.mark.parametrize("name", NO_DIGESTS)
def test_no_other_message_names_a_file_by_anything_but_a_digest(name: str) -> None:
    packed = ((name, None, NAME), (NAME, name, NAME), (NAME, None, name))
    assert_refused(
        FileRequest(node="car", file=name, start=0, num_bytes=1, chunk_bytes=256),
        FileChunk(file=name, start=0, size_bytes=1, payload=b"x"),
        Recall(releases=(("job", name),)),
        Recall(unfit=(name,)),
        *(Release(manifest=b"", publisher="a", publishers=b"", packed=(each,)) for each in packed),
    )


@pytest.mark.parametrize("name", ["", *NO_NAMES])
def test_no_job_node_or_released_file_has_a_path_for_a_name(name: str) -> None:
    assert_refused(
        order(1, name), Assignment(node=name, number=1), Recall(releases=((name, NAME),))
    )
    file = {"sha256": NAME, "bytes": 1}
    for job, key in ((name, "model.onnx"), ("job", name)):
        with pytest.raises(ValidationError):
            Manifest(job=job, number=1, version=0, files={key: file})
    with pytest.raises(ValidationError):
        CellJob(name=name, is_running=True, certificate=None)


@pytest.mark.parametrize("name", [*OWNERS_FILES, "/x", "a/../../b", "a\0", "a\n", ""])
def test_no_question_is_about_a_file_outside_the_data_folder(name: str) -> None:
    with pytest.raises(ValueError, match="data folder"):
        check_file_name(name)


def test_a_released_file_with_the_manifests_name_spoils_no_model_in_use(tmp_path: Path) -> None:
    car = Car(tmp_path)
    _, release, first = make_release(car.store, 1)
    car.order(release)
    car.look()
    shared = {"manifest.json": first.files["model.onnx"]}  # It is linked, not copied.
    text = Manifest(job="slope", number=2, version=20, files=shared).text().encode()

    car.order(replace(sign_release(text, "anna", ANNA, LIST), packed=release.packed))
    car.store.rename(tmp_path / "gone")  # Else it would be repaired at once.
    car.look()

    assert whole_number(car.folder) == 1


@pytest.mark.parametrize("package", ["", NAME])
@pytest.mark.parametrize(
    "task",
    [
        "{folder}/script.py",
        "{folder}/script.py:Task",
        "../script.py:Task",
        "script.py",
        "script.py:Task",
        "venv.__main__:Task",
        "__main__:Task",
        ".script:Task",
        ":Task",
        f"{TASK}\n",
    ],
)
def test_an_order_names_no_file_or_program_as_its_task(
    tmp_path: Path, task: str, package: str
) -> None:
    made = choice(tmp_path, fleet_key=FINGERPRINT, allow_weak_sandbox=True)

    made.take(job_of(task.format(folder=tmp_path), package))

    assert taken(made) == "next"
    assert made.refused["odd"].startswith("task_unsupported")


def test_the_owners_own_task_may_be_a_file(tmp_path: Path) -> None:
    made = choice(tmp_path, task="tasks/own.py")

    made.take(job_of("script.py:Task"))

    assert (taken(made), made.settings().task) == ("odd", "tasks/own.py")


@pytest.mark.parametrize("place", [f"packages.{NAME}", "scratch"])
@pytest.mark.parametrize("depth", range(3))
def test_code_from_over_the_air_is_never_taken_for_installed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, place: str, depth: int
) -> None:
    """``python -m hetertrain`` imports from its working directory, which may hold the state."""
    parts = ("kept", "car", *place.split("."), "code_from_afar")
    (file := tmp_path.joinpath(*parts).with_suffix(".py")).parent.mkdir(parents=True)
    file.touch()
    monkeypatch.syspath_prepend(tmp_path.joinpath(*parts[:depth]))
    made = JobChoice(VehicleSettings(node="car", state_directory=tmp_path / "kept"), LOG)

    made.take(job_of(f"{'.'.join(parts[depth:])}:Task"))

    assert "sandbox" in made.refused["odd"]


def test_a_job_whose_needs_are_malformed_ends_no_agent(tmp_path: Path) -> None:
    odd = WantedJob(job="odd", task=TASK, needs=("cores >=",))
    choice(tmp_path).take(Assignment(node="car-1", number=1, jobs=(odd,)))

    assert "malformed" in choice(tmp_path).refused["odd"]


@pytest.mark.parametrize("name", ["", *NO_NAMES])
def test_an_enrolment_under_a_path_is_refused(name: str) -> None:
    with pytest.raises(CredentialError, match="malformed"):
        verify_enrolment(
            answer() | {"node": name}, fingerprint="", node="car-1", role="vehicle", key=None
        )
