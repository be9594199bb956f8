"""A vehicle takes only the formats that its owner names."""

from __future__ import annotations

import pytest

import hetertrain
from hetertrain_core.base.errors import SettingsError
from hetertrain_core.releases.release import files_of
from tests.support.nodes.car import Car
from tests.support.nodes.releases import make_release


def car_with(directory, *formats):
    car = Car(directory)
    set_formats(car, formats)
    return car


def set_formats(car, formats):
    car.settings = car.settings.model_copy(update={"model_formats": formats})
    car.start()


def model_of(car, **wanted):
    return hetertrain.release("slope", folder=car.folder.parent, **wanted)


@pytest.mark.parametrize(
    ("formats", "taken"),
    [
        (("pte", "json"), {"model.pte", "labels.json"}),
        (("safetensors",), {"model.safetensors"}),
        (("onnx",), {"model.onnx", "model.onnx.data", "model.safetensors"}),
        (("tflite",), set()),
    ],
)
def test_a_format_is_its_files_and_the_weights_that_they_refer_to(formats, taken):
    names = ["model.onnx", "model.onnx.data", "model.safetensors", "model.pte", "labels.json"]
    assert files_of(formats, names) == taken


def test_only_the_named_format_is_downloaded_and_another_is_a_clear_error(tmp_path):
    car = car_with(tmp_path, "safetensors")
    name, release, _ = make_release(tmp_path / "cloud", 1)
    car.order(release)
    car.look()
    assert car.releases.lacks == [release.packed[1][2]]
    make_release(car.store, 1)
    assert car.look()[name].state == "in_use"
    files = {path.name for path in model_of(car, format="safetensors").path.glob("[!.]*")}
    assert files == {"manifest.json", "model.safetensors"}
    with pytest.raises(SettingsError, match="add 'onnx' to model_formats"):
        model_of(car, format="onnx")
    with pytest.raises(SettingsError, match=r"has no file of the format 'pte', only model\.onnx"):
        model_of(car, format="pte")


def test_a_release_without_the_vehicles_format_is_declined(tmp_path):
    car = car_with(tmp_path, "pte")
    name, release, _ = make_release(tmp_path / "cloud", 1)
    car.order(release)
    state = car.look()[name]
    assert (state.state, car.releases.lacks) == ("refused", [])
    assert state.why == "its owner accepts only the formats pte, which the release lacks"


def test_a_single_format_is_repaired_and_rolled_back(tmp_path):
    car = car_with(tmp_path, "safetensors")
    first, release, _ = make_release(car.store, 1)
    car.order(release)
    car.look()
    weights = model_of(car).path / "model.safetensors"
    content = weights.read_bytes()
    weights.write_bytes(content[::-1])
    car.start()
    car.order(release)
    car.look()
    assert weights.read_bytes() == content
    second, worse, _ = make_release(car.store, 2, "error <= 0.2 for 3s")
    car.order(worse)
    car.look()
    assert car.drive(6, 9.0)[second].state == "taken_back"
    assert model_of(car).digest == first


def test_a_format_that_the_owner_adds_is_fetched_for_the_release_in_use(tmp_path):
    car = car_with(tmp_path, "safetensors")
    name, release, _ = make_release(car.store, 1)
    car.order(release)
    car.look()
    set_formats(car, ("onnx",))
    car.order(release)
    assert car.look()[name].state == "in_use"
    assert (model_of(car, format="onnx").path / "model.onnx").exists()
