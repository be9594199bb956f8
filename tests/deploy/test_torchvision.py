"""The detectors of torchvision export by default. ``script/test-torchvision`` runs this."""

import numpy as np
import pytest
import torch
from tests.support.tasks.dry_runs import dry_run

from hetertrain import Node, Task, metrics
from hetertrain._export import GRAPH, WEIGHTS
from hetertrain._export.check import open_session
from hetertrain._export.verification import ExportVerification
from hetertrain._sandbox.task_process import judge_export
from hetertrain_vehicle.trainer.trainer import Trainer

detection = pytest.importorskip("torchvision.models.detection")
layers = pytest.importorskip("torchvision.ops")
pytestmark = pytest.mark.filterwarnings("ignore")


def scene(seed):
    """Return a dark image with a red or a green box, and its target."""
    random = np.random.default_rng(seed)
    image, label = torch.tensor(0.3 * random.random((3, 96, 128), np.float32)), 1 + seed % 2
    (x, y), (width, height) = random.integers(0, 50, 2), random.integers(20, 44, 2)
    image[label - 1, y : y + height, x : x + width] += 0.7
    box = torch.tensor([[x, y, x + width, y + height]]).float()
    return image, {"boxes": box, "labels": torch.tensor([label])}


TRAINING, HELD_OUT = [scene(n) for n in range(64)], [scene(n) for n in range(64, 76)]


class Fcos(Task):
    headline_metric = "map"

    def model(self):
        sizes = ((3, 16), (16, 32), (32, 32))
        backbone = torch.nn.Sequential(
            *(layers.Conv2dNormActivation(*each, stride=2) for each in sizes)
        )
        backbone.out_channels = 32
        anchors = detection.anchor_utils.AnchorGenerator(((8,),), ((1.0,),))
        head = detection.fcos.FCOSHead(32, 1, 3, num_convs=1)
        return detection.FCOS(backbone, 3, 96, 128, anchor_generator=anchors, head=head)

    def train_batches(self, _node):
        return torch.utils.data.DataLoader(
            TRAINING, 4, shuffle=True, collate_fn=lambda rows: tuple(zip(*rows, strict=True))
        )

    def examples(self, _node):
        return len(TRAINING)

    def loss(self, model, batch):
        return sum(model(*map(list, batch)).values())

    def optimizer(self, model):
        return torch.optim.AdamW(model.parameters(), 0.003)

    @torch.no_grad()
    def evaluate(self, model, _node):
        images, targets = map(list, zip(*HELD_OUT, strict=True))
        return {"map": metrics.mean_average_precision(model(images), targets, 0.5)}

    def inputs(self):
        return ([torch.zeros(3, 96, 128)],)


class SsdLite(Fcos):
    def model(self):
        # With the usual momentum of its BatchNorm, it would find nothing after so few steps.
        return detection.ssdlite320_mobilenet_v3_large(
            weights_backbone=None, num_classes=3, norm_layer=torch.nn.BatchNorm2d
        )


@pytest.mark.parametrize("kind", [Fcos, SsdLite])
def test_an_untrained_detector_passes_the_dry_run_with_a_verified_file(kind, tmp_path, capsys):
    warnings = dry_run(kind, tmp_path, exports=True)
    assert not [each for each in warnings if "release" in each]
    assert "not verified" not in capsys.readouterr().err


@pytest.mark.parametrize(("kind", "steps", "least"), [(Fcos, 200, 0.3), (SsdLite, 30, 0)])
def test_a_trained_detector_s_file_is_verified_and_has_its_metric(kind, steps, least, tmp_path):
    trainer = Trainer(task := kind(), Node(id="car"))
    for _ in range(steps):
        trainer.step()
    stated = trainer.measure()["map"]
    with (verification := ExportVerification()).applied():
        task.export(trainer.model, tmp_path)
    verdict = judge_export(task, lambda: trainer.model, tmp_path, verification)
    assert (verdict.doubts, verdict.runtime.split()[0]) == ({}, "onnxruntime")

    session, names = open_session(tmp_path / GRAPH), ["boxes", "scores", "labels"]
    results = (session.run(names, {"images_0": image.numpy()}) for image, _ in HELD_OUT)
    found = [dict(zip(names, each, strict=True)) for each in results]
    shipped = metrics.mean_average_precision(found, [target for _, target in HELD_OUT], 0.5)
    assert stated > least
    assert float(shipped) == pytest.approx(stated, abs=1e-3)
    (expected,) = trainer.model.eval()([HELD_OUT[0][0]])
    np.testing.assert_allclose(found[0]["scores"][:5], expected["scores"][:5].detach(), 1e-3)
    assert (tmp_path / GRAPH).stat().st_size < (tmp_path / WEIGHTS).stat().st_size
