"""Which rows of a recording count as complete."""

import pytest

from hetertrain_vehicle.recording.trip_file import count_complete


@pytest.mark.parametrize("end", ["", "\n"])
@pytest.mark.parametrize(
    ("line", "count"), [("1,2,3", 1), ("1,,3", 0), ("1,2,", 0), ('1,"a,,b",3', 1), ('1,"a,",', 0)]
)
def test_only_an_empty_cell_makes_a_row_incomplete(line, end, count):
    assert count_complete([line + end]) == count
