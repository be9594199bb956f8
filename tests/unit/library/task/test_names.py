from types import SimpleNamespace

import pytest

from hetertrain import SignalTask
from hetertrain._task.names import Names, declared_names
from hetertrain_core.base.errors import TaskError


def test_a_signal_task_names_its_signals_by_itself():
    class Style(SignalTask):
        signals, rate, window = {"Speed": "km/h", "Yaw": ""}, 10, 20
        output_classes = ("calm", "hasty")
        model = optimizer = None

    names = ("Speed", "Yaw"), ("km/h", ""), ("calm", "hasty")
    assert declared_names(Style()) == Names(*names, 10, 20, {}, "", "", 0)


@pytest.mark.parametrize(
    ("signals", "classes", "problem"),
    [
        ("Speed", (), "input_signals must be a list"),
        ({"Speed": 1}, (), "a text as each unit"),
        ((), {"calm", "hasty"}, "output_classes must be a list"),
        ((), ("calm", ""), "as each name"),
        ((), ("calm", "calm"), "a name twice"),
    ],
)
def test_names_without_a_clear_order_are_refused(signals, classes, problem):
    with pytest.raises(TaskError, match=problem):
        declared_names(SimpleNamespace(input_signals=signals, output_classes=classes))


def test_a_count_declares_nothing_and_numbers_are_names():
    assert declared_names(SimpleNamespace(input_signals=None, output_classes=10)) == Names()
    assert declared_names(SimpleNamespace(input_signals=6, output_classes=[3, 7])).classes == (
        "3",
        "7",
    )
