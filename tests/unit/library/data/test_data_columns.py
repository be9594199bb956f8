"""A table's columns one at a time, as a query reads them."""

import pytest

from hetertrain._data import table_arrays
from hetertrain._data.table_arrays import iter_data_columns


@pytest.mark.parametrize("cells_max", [0, 1000])
def test_both_parsers_give_each_wanted_column_under_each_spelling(cells_max, tmp_path, monkeypatch):
    monkeypatch.setattr(table_arrays, "_PARSED_CELLS_MAX", cells_max)
    (path := tmp_path / "trips.csv").write_text("speed,road,fuel\n1.5,town,7\n2.5,land,8\n")
    columns = iter_data_columns(path, ["fuel", "Speed", "absent", "speed"])
    found = {name: table.numbers(name).tolist() for name, table in columns}
    assert found == {"fuel": [7, 8], "Speed": [1.5, 2.5], "speed": [1.5, 2.5]}
