"""Ordinary losses and layers, and a record of what a trainer computes with them."""

from dataclasses import dataclass

import torch
from torch import nn
from torch.nn import functional
from torch.utils import checkpoint

from hetertrain import Node
from hetertrain_vehicle.trainer.trainer import Trainer
from tests.support.tasks.exported import torch_script
from tests.support.tasks.offset_classifiers import Skewed, turn

_RANDOM = torch.Generator().manual_seed(3)
BATCHES = [(1 + torch.randn(8, 6, generator=_RANDOM), torch.rand(8, 4, generator=_RANDOM))]
BATCHES += [(x.flip(0) * 2, y.roll(1)) for x, y in BATCHES * 2]
PADDED = torch.arange(4) >= torch.tensor([4, 1, 2, 3, 1, 2, 3, 2])[:, None]


def _signs(y):
    return (y > 0.5) * 2.0 - 1


def _pixels(z):
    return z[:, :, None].expand(8, 4, 4)


LOSSES = {
    "weighted l1": lambda z, y: functional.l1_loss(z, y, weight=(y > 0.3) * y),
    "weighted mse": lambda z, y: functional.mse_loss(z, y, weight=y),
    "weighted huber": lambda z, y: functional.huber_loss(z, y, delta=0.3, weight=y),
    "smooth l1": nn.SmoothL1Loss(beta=0.2),
    "binary": lambda z, y: functional.binary_cross_entropy(z.sigmoid(), y, y),
    "binary logits": nn.BCEWithLogitsLoss(pos_weight=torch.arange(4.0)),
    "divergence": lambda z, y: functional.kl_div(z.log_softmax(1), y, reduction="batchmean"),
    "poisson": nn.PoissonNLLLoss(full=True),
    "gaussian": lambda z, y: functional.gaussian_nll_loss(z, y, z.exp()),
    "hinge": lambda z, y: functional.multi_margin_loss(z, y.argmax(1), weight=y[0]),
    "soft margin": lambda z, y: functional.soft_margin_loss(z, _signs(y)),
    "several labels": lambda z, y: functional.multilabel_soft_margin_loss(z, y.round(), y[0]),
    "cosine": lambda z, y: functional.cosine_embedding_loss(z, y, _signs(y[:, 0])),
    "triplet": lambda z, y: functional.triplet_margin_loss(z, y, z.roll(1, 0), swap=True),
    "ctc": lambda z, _y: functional.ctc_loss(z.log_softmax(1), torch.tensor([1, 2]), [8], [2]),
    "pixels": lambda z, y: functional.cross_entropy(_pixels(z), (4 * y).long(), y[0]),
    "contrastive": lambda z, _y: functional.cross_entropy(z @ z.T, torch.arange(8)),
}


class Block(nn.Module):
    """Applies ``function(x, *layers)``, from 16 features to 16."""

    def __init__(self, function, *layers):
        super().__init__()
        self.function, self.layers = function, nn.ModuleList(layers)

    def forward(self, x):
        return self.function(x, *self.layers)


def _tokens(x):
    return x.view(8, 4, 4)


def _encoder():
    layer = nn.TransformerEncoderLayer(4, 2, 8, 0.1, batch_first=True)
    return nn.TransformerEncoder(layer, 2)


def _encode_frozen(x, encoder):
    encoded = encoder.eval()(_tokens(x.detach()), src_key_padding_mask=PADDED)
    return x + encoded.flatten(1)


def _attend_frozen(x, attention):
    tokens = _tokens(x.detach())
    return x + attention.eval()(tokens, tokens, tokens, PADDED, need_weights=False)[0].flatten(1)


def _autocast(x, layer):
    with torch.autocast("cpu", torch.bfloat16):
        return layer(x).float()


def _selectively(x, layer):
    kept = [torch.ops.aten.addmm.default, torch.ops.aten.var_mean.correction]
    contexts = checkpoint.create_selective_checkpoint_contexts(kept)
    return checkpoint.checkpoint(layer, x, use_reentrant=False, context_fn=lambda: contexts)


def normed():
    return nn.Sequential(nn.Linear(16, 16), nn.BatchNorm1d(16), nn.ReLU(), nn.Dropout(0.3))


def _maps(*layers):
    return nn.Sequential(nn.Unflatten(1, (4, 2, 2)), *layers, nn.Flatten())


def _checkpointed(**options):
    return Block(lambda x, layer: checkpoint.checkpoint(layer, x, **options), normed())


LAYERS = {
    "dropout": normed,
    "convolution": lambda: _maps(nn.Conv2d(4, 4, 3, padding=1), nn.BatchNorm2d(4), nn.SiLU()),
    "other norms": lambda: _maps(nn.GroupNorm(2, 4), nn.InstanceNorm2d(4, True, 0.1, True, True)),
    "recurrent": lambda: Block(lambda x, m: m(_tokens(x))[0].flatten(1), nn.LSTM(4, 4)),
    "transformer": lambda: Block(lambda x, m: m(_tokens(x)).flatten(1), _encoder()),
    "frozen transformer": lambda: Block(_encode_frozen, _encoder().requires_grad_(False)),
    "frozen attention": lambda: Block(
        _attend_frozen, nn.MultiheadAttention(4, 2, batch_first=True).requires_grad_(False)
    ),
    "autocast": lambda: Block(_autocast, normed()),
    "TorchScript": lambda: torch_script.script(
        nn.Sequential(nn.Linear(16, 16), nn.BatchNorm1d(16))
    ),
    "vmap": lambda: Block(
        lambda x, m: torch.vmap(m)(x.view(2, 4, 16)).flatten(0, 1),
        nn.BatchNorm1d(16, track_running_stats=False),
    ),
}
SLOW_LAYERS = {
    "checkpoint": lambda: _checkpointed(use_reentrant=False),
    "reentrant checkpoint": lambda: _checkpointed(use_reentrant=True),
    "selective checkpoint": lambda: Block(_selectively, normed()),
    "cond": lambda: Block(
        lambda x, a, b: torch.cond(x[0, 0] > 0, a.forward, b.forward, (x,)),
        nn.Linear(16, 16),
        nn.Linear(16, 16),
    ),
    "compiled": lambda: torch.compile(normed(), backend="aot_eager", fullgraph=True),
}
"""These import PyTorch's compiler."""


def network(middle=nn.Identity):
    return nn.Sequential(nn.BatchNorm1d(6), nn.Linear(6, 16), middle(), nn.Linear(16, 4))


class Learning(Skewed):
    def train_batches(self, _node):
        return torch.utils.data.DataLoader(BATCHES, None, shuffle=True)

    def optimizer(self, model):
        return torch.optim.Adam([each for each in model.parameters() if each.requires_grad], 0.01)


def learner(criterion=LOSSES["weighted l1"], model=network, **members):
    """Start a trainer whose task has ``criterion(output, target)`` and ``model()``."""

    def loss(_task, net, batch):
        return criterion(net(batch[0]), batch[1])

    own = {"model": lambda *_: model(), "loss": loss}
    return Trainer(type("Mine", (Learning,), own | members)(), Node(id="car"))


@dataclass
class Record:
    """The bits of all that two orders have computed, and their last report."""

    bits: list
    report: object


def record(trainer, *, is_observed, **changes):
    options = {"offsets_classes": is_observed, "reports_batch_norm": is_observed} | changes
    bits, reports = [], []
    for version in (1, 2):
        report = turn(
            trainer, 2, version=version, classes={}, has_start=True, reports_losses=True, **options
        )
        gradients = [each.grad for each in trainer.model.parameters() if each.grad is not None]
        tensors = [*gradients, *trainer.model.state_dict().values(), torch.get_rng_state()]
        bits += [report.losses, [each.numpy().tobytes() for each in tensors]]
        reports.append(report)
        assert not report.skipped_batches, report.skip_cause
    return Record(bits, reports[0])
