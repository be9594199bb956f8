"""A file that a task needs and does not list is named, even if no dry run opens it."""

import pytest

from hetertrain._sandbox.unpacked_files import UnpackedFiles
from hetertrain_core.releases.packages.packages import archive, unpack_archive

LINE = 'PACKAGE_FILES = ["tables/words.txt"]'
SIGNAL_TASK = "from hetertrain import SignalTask\nclass Mine(SignalTask): pass"


@pytest.fixture
def unpacked(tmp_path):
    (folder := tmp_path / "own" / "tables").mkdir(parents=True)
    for name in ("words.txt", "password", "../car.dbc"):
        (folder / name).write_text("1")

    def unpacked(text):
        (folder.parent / "task.py").write_text(text)
        unpack_archive(archive(folder.parent), tmp_path / "code")
        return UnpackedFiles(folder.parent, "task:Mine", tmp_path / "code")

    return unpacked


@pytest.mark.parametrize(
    "text",
    [
        "def load(): open(Path(__file__).parent / 'tables' / 'words.txt')",
        "HERE = Path(__file__).resolve().parents[0]\n(HERE / 'tables/words.txt').exists()",
        "NAME = 'words'\nopen(os.path.join(os.path.dirname(__file__), 'tables', NAME + '.txt'))",
        "class A:\n  at = Path(__file__).with_name('tables')\n  def f(self): self.at / 'words.txt'",
        "resources.files(__package__).joinpath('tables', 'words.txt').read_text()",
    ],
)
def test_a_named_file_is_an_error_until_the_offered_line_lists_it(unpacked, text):
    (finding,) = unpacked(text).findings()

    assert (finding.code, finding.is_error) == ("file_unlisted", True)
    assert finding.remedy.endswith(LINE)
    assert unpacked(f"{LINE}\n{text}").findings() == []


@pytest.mark.parametrize("rest", ["/ 'tables'", "/ f'tables/{language}.txt'", "/ 'tables' / name"])
def test_a_folder_or_a_computed_name_is_a_warning(unpacked, rest):
    (finding,) = unpacked(f"Path(__file__).parent {rest}").findings()

    assert (finding.code, finding.is_error) == ("file_unlisted", False)
    assert finding.remedy.endswith(LINE)


@pytest.mark.parametrize(
    "text",
    [
        "open(node.data_directory / 'car.dbc')",
        "sys.path.insert(0, str(Path(__file__).parent)); logging.getLogger(__name__)",
        "Path(__file__).with_name('missing.txt')",
        "if __name__ == '__main__': open(Path(__file__).with_name('car.dbc'))",
    ],
)
def test_a_file_that_the_task_does_not_read_there_is_no_finding(unpacked, text):
    assert unpacked(text).findings() == []


def test_an_absolute_path_names_no_file_of_the_package(unpacked, tmp_path):
    assert unpacked(f"open({str(tmp_path / 'own/car.dbc')!r})").findings() == []


def test_a_signal_task_needs_the_dbc_file_beside_it(unpacked):
    (finding,) = unpacked(f"{LINE}\n{SIGNAL_TASK}").findings()

    assert finding.is_error
    assert finding.remedy.endswith('PACKAGE_FILES = ["tables/words.txt", "car.dbc"]')


def test_nobody_is_advised_to_list_a_secret(unpacked, tmp_path):
    advice = unpacked("").advice_on(f"No such file: '{tmp_path}/code/tables/password'")

    assert "tables/password" in advice
    assert "PACKAGE_FILES" not in advice
