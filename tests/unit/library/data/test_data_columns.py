"""A table's columns one at a time, as a query reads them."""

from hetertrain._data.table_arrays import iter_data_columns


def test_each_wanted_column_comes_under_each_spelling(tmp_path):
    (path := tmp_path / "trips.csv").write_text("speed,road,fuel\n1.5,town,7\n2.5,land,8\n")
    columns = iter_data_columns(path, ["fuel", "Speed", "absent", "speed"])
    found = {name: table.numbers(name).tolist() for name, table in columns}
    assert found == {"fuel": [7, 8], "Speed": [1.5, 2.5], "speed": [1.5, 2.5]}
