"""The whole dry run has no warning for tasks in the style of well-known training scripts."""

import pytest

from hetertrain._task import find_task
from tests.support.tasks.dry_runs import dry_run

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]
SCRIPTS = ("averaged_classifier", "image_classifier", "small_gpt", "text_classifier", "word_model")


@pytest.mark.variations
@pytest.mark.parametrize("script", SCRIPTS)
def test_an_ordinary_script_that_adds_a_file_to_its_export_gets_no_word(script, tmp_path, capsys):
    class WithLabels(find_task(f"tests.support.tasks.scripts.{script}:")):
        def export(self, model, directory):
            super().export(model, directory)
            (directory / "labels.json").write_text("[]")

    assert dry_run(WithLabels, tmp_path, exports=True) == []
    assert "release" not in capsys.readouterr().err
