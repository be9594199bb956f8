"""What users import from ``hetertrain``, and what they are told if they look elsewhere."""

import traceback

import pytest

from hetertrain import errors
from hetertrain._task import find_task
from hetertrain._task.failures import describe
from hetertrain_core.base import errors as internal


def test_every_error_is_public_and_a_traceback_shows_its_public_name():
    classes = {name: each for name, each in vars(internal).items() if name.endswith("Error")}

    assert classes == {name: getattr(errors, name) for name in errors.__all__}
    assert traceback.format_exception_only(errors.TaskError("why")) == [
        "hetertrain.errors.TaskError: why\n"
    ]


def test_a_task_that_imports_from_a_module_that_has_moved_is_told_the_remedy(tmp_path):
    (file := tmp_path / "moved.py").write_text("from hetertrain.logs.trips import Trips")

    with pytest.raises(errors.TaskError) as raised:
        find_task(str(file))

    text = describe(raised.value)
    assert "there is no module hetertrain.logs: import its classes from hetertrain itself" in text
    assert "Install" not in text
