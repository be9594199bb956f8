"""The terminal's tables."""

from hetertrain._cli.table import build_table, stdout_console

TEXT = "[red]a[/red] :cd: \x1b[2J"


def test_titles_heads_and_cells_are_shown_as_text(capsys):
    stdout_console(200).print(build_table([TEXT], [[TEXT], [(TEXT, "red")]], title=TEXT))
    assert capsys.readouterr().out.count(r"[red]a[/red] :cd: \x1b[2J") == 4


def test_a_cell_keeps_its_line_breaks_and_numbers_align_to_the_right(capsys):
    table = build_table(("name", "count"), [("a\nb", "1")], text_columns=1, box=None)
    stdout_console(200).print(table)
    lines = [line.strip() for line in capsys.readouterr().out.splitlines()]
    assert lines == ["name  count", "a         1", "b"]
