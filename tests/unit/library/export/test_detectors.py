"""Detectors export, and neither tied scores nor empty lists decide their verification."""

import logging

import numpy as np
import onnx
import pytest
import torch
from torch import nn

from hetertrain._export import GRAPH, WEIGHTS, export_model
from hetertrain._export.check import open_session, verify
from hetertrain._export.inputs import Example
from hetertrain._export.verdict import judge_files
from hetertrain._export.verification import ExportVerification
from hetertrain_core.base.errors import TaskError
from tests.support.tasks.exported.detectors import Listed

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]
IMAGE = torch.rand(3, 32, 48, generator=torch.Generator().manual_seed(0))


@pytest.fixture
def exported(tmp_path):
    def exported(model, inputs, **options):
        with (verification := ExportVerification()).applied():
            export_model(model, inputs, tmp_path, **options)
        return open_session(tmp_path / GRAPH), verification.doubt

    torch.manual_seed(0)
    return exported


class Best(nn.Module):
    """Ranks the cells of an image. Rounding breaks their ties in another way in an export."""

    def __init__(self, rank):
        super().__init__()
        self.score, self.rank = nn.Conv2d(3, 1, 4, 4), rank

    def forward(self, image):
        scores = self.score(image).flatten(1)
        return self.rank(scores), scores.amax(1)


def exchanged(rank):
    """Prefer the last of equal scores in PyTorch, and the first in the file."""

    def ranked(scores):
        if torch.compiler.is_exporting():
            return rank(scores)
        return scores.shape[1] - 1 - rank(scores.flip(1))

    return ranked


RANKS = {
    "topk": lambda scores: scores.topk(5).indices,
    "sort": exchanged(lambda scores: scores.sort(dim=1, descending=True).indices[:, :5]),
    "max": exchanged(lambda scores: scores.max(1).indices),
}


@pytest.mark.variations
@pytest.mark.parametrize("rank", RANKS)
def test_tied_scores_on_an_example_of_zeros_cause_no_refusal(exported, rank):
    assert exported(Best(RANKS[rank]), torch.zeros(2, 3, 32, 32))[1] == ""


def test_ties_on_the_example_do_not_excuse_another_order_on_other_inputs(exported):
    def rank(scores):
        return scores.topk(5, largest=not torch.compiler.is_exporting()).indices

    with pytest.raises(TaskError, match="differs by"):
        exported(Best(rank), torch.zeros(2, 3, 32, 32))


def test_a_detector_for_the_older_exporter_needs_no_export_of_its_own(exported, tmp_path):
    model = Listed(prior=-0.2).eval()
    session, doubt = exported(model, ([IMAGE],), dynamic_axes={0: {1: "height", 2: "width"}})
    assert (doubt, session.get_inputs()[0].shape) == ("", [3, "height", "width"])
    assert [each.name for each in session.get_outputs()] == ["boxes", "scores", "labels"]
    other = 2 * torch.rand(3, 40, 24)
    found, (expected,) = session.run(None, {"images_0": other.numpy()}), model([other])
    assert len(found[0])
    for ours, theirs in zip(expected.values(), found, strict=True):
        np.testing.assert_allclose(ours.detach(), theirs, 1e-4, 1e-4)
    weights = onnx.load(tmp_path / GRAPH, load_external_data=False).graph.initializer
    assert {each.external_data[0].value for each in weights} == {WEIGHTS}


def test_a_detector_that_finds_nothing_is_verified_with_other_weights(exported):
    session, doubt = exported(Listed(prior=-5).eval(), torch.zeros(1, 3, 32, 48))
    assert doubt == ""
    assert session.run(None, {"images": IMAGE[None].numpy()})[0].shape == (0, 4)


def test_wrong_boxes_are_not_verified_by_empty_lists(exported, tmp_path):
    exported(model := Listed(prior=-5).eval(), inputs := ([IMAGE],))
    model.stride += 1
    with (verification := ExportVerification()).applied():
        verify(model, Example.of(model, inputs), tmp_path / GRAPH, axes={}, tolerance=(1e-3, 1e-4))
    assert "'boxes' is empty" in verification.doubt


def test_a_detector_that_no_weights_let_find_anything_is_exported_with_a_doubt(exported):
    assert "Return a real frame" in exported(Listed(prior=-500).eval(), ([IMAGE],))[1]


def test_the_older_exporter_never_keeps_one_branch_of_the_user_s_code(exported):
    class Cleaning(Listed):
        def forward(self, images):
            return super().forward([x.nan_to_num() if x.isnan().any() else x for x in images])

    with pytest.raises(TaskError, match=r"torch\.where"):
        exported(Cleaning(prior=0).eval(), ([IMAGE],))


@pytest.mark.parametrize("positional", [False, True])
def test_a_model_that_takes_a_dict_exports_without_strict_tracing(exported, positional):
    class Logging(nn.Linear):
        def forward(self, batch):
            logging.getLogger("unused").debug("strict tracing cannot follow this")
            return super().forward(batch["x"]) * len(batch)

    example = {"x": torch.ones(2, 4)}
    session, _ = exported(Logging(4, 4).eval(), (example,) if positional else example)
    assert session.get_inputs()[0].shape == ["batch", 4]


@pytest.mark.variations
@pytest.mark.parametrize("inputs", [([IMAGE],), None], ids=["example", "no example"])
def test_a_detector_s_own_export_is_verified_although_it_finds_nothing(exported, tmp_path, inputs):
    class Strict(Listed):
        def forward(self, images):
            assert isinstance(images, list)
            return super().forward(images)

    exported(model := Strict(prior=-5).eval(), ([IMAGE],))
    assert judge_files(tmp_path, model, inputs, ExportVerification()).doubts == {}
    model.stride += 1
    assert GRAPH in judge_files(tmp_path, model, inputs, ExportVerification()).doubts


def test_a_conversion_to_numpy_hides_no_branch_from_the_check(exported):
    def is_damaged(x):
        return np.isnan(np.asarray(x)).any()

    class Cleaning(Listed):
        def forward(self, images):
            return super().forward([x.nan_to_num() if is_damaged(x) else x for x in images])

    with pytest.raises(TaskError, match=r"test_detectors\.py:\d+"):
        exported(Cleaning(prior=0).eval(), ([IMAGE],))


def test_a_folder_named_torch_hides_no_branch_from_the_check(exported):
    source = "lambda x: x.nan_to_num() if x.isnan().any() else x"
    clean = eval(compile(source, "/envs/torch/lib/cleaning.py", "eval"))

    class Cleaning(Listed):
        def forward(self, images):
            return super().forward([*map(clean, images)])

    with pytest.raises(TaskError, match=r"cleaning\.py:1"):
        exported(Cleaning(prior=0).eval(), ([IMAGE],))


def test_a_wrapper_that_iterates_over_its_batch_is_told_to_index_it(exported):
    class Wrapper(Listed):
        def forward(self, images):
            return super().forward(list(images))

    with pytest.raises(TaskError, match=r"test_detectors\.py:\d+ .* \[images\[0\]\]"):
        exported(Wrapper(prior=0).eval(), IMAGE[None])


class Centres(nn.Module):
    """Returns the sizes at its best cells. Large inputs tie the scores, and overflow some sizes."""

    def __init__(self, size):
        super().__init__()
        self.head, self.size = nn.Conv2d(3, 2, 4, 4), size
        nn.init.normal_(self.head.weight, std=0.2)

    def forward(self, image):
        scores, sizes = self.head(image).flatten(2).unbind(1)
        return self.size(sizes.gather(1, RANKS["sort"](scores.clamp(max=9))))


def test_an_overflow_in_both_models_at_tied_cells_causes_no_refusal(exported):
    assert exported(Centres(torch.exp), torch.zeros(2, 3, 32, 32))[1] == ""


def test_ties_do_not_excuse_an_overflow_of_the_file_alone(exported):
    def size(x):
        return x.exp().log1p() if torch.compiler.is_exporting() else nn.functional.softplus(x)

    with pytest.raises(TaskError, match="infinite"):
        exported(Centres(size), torch.zeros(2, 3, 32, 32))
