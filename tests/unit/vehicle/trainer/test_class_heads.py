"""A turn finds the shared head of any classifier, and leaves all other losses alone."""

from functools import partial

import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.nn.functional import cross_entropy, normalize
from torch.testing import assert_close

from hetertrain import LightningTask, Node
from hetertrain_vehicle.trainer.trainer import Trainer
from tests.support.tasks.exported import torch_script
from tests.support.tasks.offset_classifiers import (
    HEAD,
    Net,
    Skewed,
    X,
    Y,
    gradient,
    gradient_of,
    mixed,
    offset_of,
    start,
    turn,
)

IMAGES = torch.randn(8, 3, 4, 4, generator=torch.Generator().manual_seed(1))
TOKENS = torch.randint(1, 20, (8, 5), generator=torch.Generator().manual_seed(2))
FEW = torch.arange(40).view(8, 5) % 8 == 0
"""A mask that keeps fewer tokens than the batch has examples."""
LENGTHS = torch.tensor([5, 1, 2, 3, 4, 5, 2, 3])


class Parts(nn.Module):
    """The layers from which each case builds its logits."""

    def __init__(self):
        super().__init__()
        self.body, self.head, self.other = nn.Linear(6, 8), nn.Linear(8, 4), nn.Linear(8, 4)
        self.stem, self.map = nn.Conv2d(3, 8, 1), nn.Conv2d(8, 4, 1)
        self.words, self.recurrent = nn.Embedding(20, 8), nn.GRU(8, 8)
        self.hidden, self.wide = nn.Linear(8, 8), nn.Linear(8, 2000)

    def rows(self):
        return self.body(X).tanh()

    def pixels(self):
        return self.map(self.stem(IMAGES).relu())

    def tokens(self):
        return self.words(TOKENS).tanh()

    def sequence(self):
        return self.recurrent(self.tokens().transpose(0, 1))


CLASSIFIERS = {
    "pooled map": lambda m: functional.adaptive_avg_pool2d(m.pixels().relu(), 1).flatten(1),
    "mean of a map": lambda m: m.pixels().mean((2, 3)),
    "map of a pool": lambda m: m.map(m.stem(IMAGES).mean((2, 3), keepdim=True)).flatten(1),
    "pooled image": lambda m: m.head(functional.max_pool2d(m.stem(IMAGES), 4).flatten(1)),
    "cosine": lambda m: 8 * functional.linear(normalize(m.rows()), normalize(m.head.weight)),
    "einsum": lambda m: torch.einsum("bd,cd->bc", m.rows(), m.head.weight),
    "first token": lambda m: m.head(m.hidden(m.tokens())[:, 0]),
    "last token's logits": lambda m: m.head(m.tokens())[torch.arange(8), torch.full((8,), 4)],
    "last output": lambda m: m.head(m.sequence()[0][-1]),
    "last state": lambda m: m.head(m.sequence()[1].squeeze(0)),
    "last valid output": lambda m: m.head(m.sequence()[0][LENGTHS - 1, torch.arange(8)]),
    "last valid logits": lambda m: m.head(m.sequence()[0])[LENGTHS - 1, torch.arange(8)],
    "last step's logits": lambda m: m.head(m.sequence()[0])[-1],
    "mean over time": lambda m: m.head(m.sequence()[0]).mean(0),
    "peak over time": lambda m: m.head(m.sequence()[0]).max(0).values,
    "some rows": lambda m: m.pixels().mean((2, 3))[:8][torch.arange(8)],
    "two views": lambda m: m.head(torch.cat([m.stem(v).mean((2, 3)) for v in IMAGES.split(4)])),
}


def assert_offset(trainer, logits, head=HEAD, steps=1):
    report, found = turn(trainer, steps, [head]), gradient(trainer.model)
    values = offset_of(labels=8 * steps)

    assert (set(report.classes), report.skipped_batches) == ({head}, 0)
    assert_close(found, gradient_of(trainer.model, lambda net: mixed(logits(net), Y, values)))


@pytest.mark.parametrize("name", CLASSIFIERS)
def test_a_head_is_found_behind_any_pooling(name):
    logits, is_map = CLASSIFIERS[name], "map" in name or name == "some rows"
    trainer = start(lambda net, _x, y: cross_entropy(logits(net), y), Parts)

    assert_offset(trainer, logits, "map.weight" if is_map else HEAD)


def test_a_head_with_weight_normalisation_is_found():
    trainer = start(model=lambda: Net(nn.utils.parametrizations.weight_norm(nn.Linear(8, 4))))

    turn(trainer, version=0, classes={})

    assert list(trainer.classes.heads.values()) == [4]


def test_heads_with_equally_many_classes_count_their_own_labels():
    def loss(net, _x, y):
        return cross_entropy(net.head(net.rows()), y) + cross_entropy(net.other(net.rows()), 3 - y)

    def reference(net):
        second = mixed(net.other(net.rows()), 3 - Y, offset_of(torch.bincount(3 - Y).numpy()))
        return mixed(net.head(net.rows()), Y, offset_of()) + second

    trainer = start(loss, Parts)

    report = turn(trainer, heads=[HEAD, "other.weight"])

    assert report.classes[HEAD] == report.classes["other.weight"][::-1]
    assert_close(gradient(trainer.model), gradient_of(trainer.model, reference))


def test_heads_that_take_turns_are_both_known():
    heads = iter(["head", "other"])
    trainer = start(lambda m, _x, y: cross_entropy(getattr(m, next(heads))(m.rows()), y), Parts)

    turn(trainer, 2)

    assert trainer.classes.heads == {HEAD: 4, "other.weight": 4}


def test_logits_that_share_a_temperature_with_a_head_are_not_taken_for_its_own():
    def loss(net, _x, y):
        heat, rows = net.heat, net.rows()
        return cross_entropy(net.head(rows) / heat, y) + cross_entropy(rows[:, :4] / heat, 3 - y)

    def model():
        (net := Parts()).heat = nn.Parameter(torch.tensor(2.0))
        return net

    assert turn(start(loss, model), 4).classes == turn(start(), 4).classes


def test_no_more_heads_are_reported_than_an_update_can_carry():
    trainer = start(
        lambda heads, x, y: sum(cross_entropy(head(x), y) for head in heads),
        lambda: nn.ModuleList(nn.Linear(6, 4) for _ in range(10)),
    )

    assert list(turn(trainer, 2).classes) == [f"{number}.weight" for number in range(8)]


def skewed(logits):
    return cross_entropy(logits, (torch.arange(len(logits)) % 3 == 0).long())


def unwatched(net):
    with torch.no_grad():
        watched = skewed(net.head(net.rows()))
    return net.rows().square().mean() + watched


def contrastive(net, target):
    return cross_entropy(normalize(net.rows()) @ normalize(net.hidden(net.rows())).T, target)


OTHERS = {
    "pixels": lambda m: cross_entropy(m.pixels(), (IMAGES[:, 0] > 1).long()),
    "flattened pixels": lambda m: skewed(m.pixels().permute(0, 2, 3, 1).reshape(-1, 4)),
    "masked pixels": lambda m: skewed(m.pixels().permute(0, 2, 3, 1)[IMAGES[:, 0] > 0]),
    "one image's pixels": lambda m: skewed(m.pixels()[0].flatten(1).T),
    "flattened features": lambda m: skewed(m.head(m.stem(IMAGES).movedim(1, 3).reshape(-1, 8))),
    "tokens": lambda m: skewed(m.head(m.tokens()).view(-1, 4)),
    "transposed tokens": lambda m: cross_entropy(m.head(m.tokens()).mT, TOKENS % 2),
    "few tokens": lambda m: skewed(m.head(m.tokens())[FEW]),
    "few flattened tokens": lambda m: skewed(m.head(m.tokens()).view(-1, 4)[FEW.flatten()]),
    "few features": lambda m: skewed(m.head(m.tokens()[FEW])),
    "chosen tokens": lambda m: skewed(m.head(m.tokens()[(TOKENS > 5).nonzero(as_tuple=True)])),
    "time steps": lambda m: skewed(m.head(m.sequence()[0]).flatten(0, 1)),
    "tokens in a perceptron": lambda m: skewed(m.head(m.hidden(m.tokens().view(-1, 8)).relu())),
    "one text's tokens": lambda m: skewed(m.head(m.tokens())[0]),
    "vocabulary": lambda m: skewed(m.wide(m.rows())),
    "contrastive": lambda m: contrastive(m, torch.arange(8)),
    "contrastive with soft targets": lambda m: contrastive(m, torch.eye(8)),
    "contrastive with a queue": lambda m: skewed(normalize(m.rows()) @ torch.eye(8)),
    "softmax over the batch": lambda m: functional.nll_loss(m.head(m.rows()).log_softmax(0), Y),
    "no softmax": lambda m: functional.nll_loss(m.head(m.rows()), Y),
    "no gradient": unwatched,
}


def assert_left_alone(trainer, failure=None):
    """The first versions offset any head that is found, whatever its name."""
    report, found = turn(trainer, 3, version=0, classes={}), gradient(trainer.model)

    assert (report.classes, trainer.classes.heads, report.offset_failure) == ({}, {}, failure)
    assert found.equal(gradient_of(trainer.model, lambda net: trainer.task.loss(net, (X, Y))))


@pytest.mark.parametrize("name", OTHERS)
def test_a_loss_that_classifies_no_examples_is_left_alone(name):
    assert_left_alone(start(lambda net, _x, _y: OTHERS[name](net), Parts))


def test_a_mask_that_keeps_one_token_for_each_example_does_not_make_a_classifier():
    masks = iter([FEW, torch.arange(40).view(8, 5) < 8])
    trainer = start(lambda net, _x, _y: skewed(net.head(net.tokens())[next(masks)]), Parts)

    assert turn(trainer, 2).classes == {}


def frozen_head():
    """The trained layer before it has as many outputs."""
    return Net(nn.Linear(8, 8).requires_grad_(False))


@pytest.mark.parametrize(
    "members",
    [
        {"local": ("head.*",)},
        {"local": ("head.bias",)},
        {"shared": ("body.*",)},
        {"model": frozen_head},
    ],
    ids=["local", "local bias", "not shared", "frozen"],
)
def test_a_head_that_the_fleet_does_not_train_is_left_alone(members):
    assert_left_alone(start(**members))


@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::FutureWarning")
@pytest.mark.parametrize(
    "script", [torch_script.script, partial(torch_script.trace, example_inputs=X)]
)
def test_a_scripted_model_keeps_its_offset_once_it_is_optimised(script):
    assert_offset(start(model=lambda: script(Net())), lambda net: net(X), steps=5)


@pytest.mark.slow
@pytest.mark.parametrize("backend", ["eager", "aot_eager"])
def test_a_compiled_model_gets_the_offset_and_stays_compiled(backend):
    class Telling(Net):
        def forward(self, x):
            self.was_compiled = torch.compiler.is_compiling()
            return super().forward(x)

    torch.compiler.reset()
    trainer = start(model=lambda: torch.compile(Telling(), backend=backend, fullgraph=True))

    assert_offset(trainer, lambda net: net(X), steps=3)
    turn(trainer)
    assert trainer.model.was_compiled


@pytest.mark.slow
def test_a_compiled_model_whose_layers_are_as_wide_as_its_head_gets_the_offset():
    def model():
        return torch.compile(nn.Sequential(nn.Linear(6, 4), nn.Linear(4, 4)), backend="aot_eager")

    torch.compiler.reset()
    trainer = start(model=model)

    report, found = turn(trainer, 3, ["1.weight"]), gradient(trainer.model)

    assert (set(report.classes), report.offset_failure) == ({"1.weight"}, None)
    values = offset_of(labels=16)  # The first step has only shown that it needs a repeat.
    assert_close(found, gradient_of(trainer.model, lambda net: mixed(net(X), Y, values)))


def twins(net, _x, y):
    both = torch.compile(lambda m: (m.head(m.rows()), m.other(m.rows())), backend="aot_eager")
    return sum(cross_entropy(logits, y) for logits in both(net))


def within(logits):
    loss = torch.compile(lambda net: skewed(logits(net)), backend="aot_eager", fullgraph=True)
    return lambda net, _x, _y: loss(net)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("loss", "failure"),
    [
        (lambda: within(lambda m: m.head(m.rows())), "compiled"),
        (lambda: twins, "compiled"),
        (lambda: within(lambda m: m.head(m.tokens()).view(-1, 4)), None),
    ],
    ids=["loss", "two alike heads", "tokens"],
)
def test_a_head_that_compiled_code_hides_is_left_alone_and_reported(loss, failure):
    torch.compiler.reset()
    trainer = start(loss(), Parts)

    assert_left_alone(trainer, failure)
    assert turn(trainer, offsets_classes=False).offset_failure is None


@pytest.mark.slow
def test_a_compiled_step_gets_the_offset():
    torch.compiler.reset()
    trainer = start(local_step=torch.compile(Skewed.local_step, backend="eager"))

    report, found = turn(trainer, 4), gradient(trainer.model)

    plain = gradient_of(trainer.model, lambda net: cross_entropy(net(X), Y))
    assert (set(report.classes), report.skipped_batches) == ({HEAD}, 0)
    assert not found.allclose(plain, atol=0.01)


@pytest.mark.slow
def test_pixels_that_compiled_code_flattens_are_left_alone():
    torch.compiler.reset()
    flat = torch.compile(lambda m: m.pixels().movedim(1, 3).reshape(-1, 4), backend="aot_eager")
    trainer = start(lambda m, _x, _y: skewed(flat(m)) + skewed(m.head(m.rows())), Parts)

    assert set(turn(trainer, 3).classes) == {HEAD}


@pytest.mark.slow
def test_a_lightning_module_gets_the_offset():
    lightning = pytest.importorskip("lightning.pytorch")

    class Module(Net, lightning.LightningModule):
        def training_step(self, batch, _index):
            self.log("loss", loss := cross_entropy(self(batch[0]), batch[1]))
            return loss

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 1e-30)

    class Mine(LightningTask):
        def model(self):
            return Module()

        def data(self, _node):
            return torch.utils.data.DataLoader(torch.utils.data.TensorDataset(X, Y), 8)

    trainer = Trainer(Mine(), Node(id="car"))

    report, found = turn(trainer), gradient(trainer.model)

    assert set(report.classes) == {HEAD}
    assert_close(found, gradient_of(trainer.model, lambda net: mixed(net(X), Y, offset_of())))


def pretrained(family, kind):
    """Build a Hugging Face model from a tiny configuration without dropout."""
    transformers = pytest.importorskip("transformers")
    sizes = {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    options = {
        "bert": {"vocab_size": 20, "hidden_dropout_prob": 0, "attention_probs_dropout_prob": 0},
        "llama": {"vocab_size": 20, "pad_token_id": 0},
        "vit": {"image_size": 4, "patch_size": 2},
    }[family]
    config = transformers.AutoConfig.for_model(
        family, num_labels=4, intermediate_size=8, **sizes, **options
    )
    return getattr(transformers, f"AutoModelFor{kind}").from_config(config)


def adapted():
    peft = pytest.importorskip("peft")
    config = peft.LoraConfig(task_type="SEQ_CLS", r=4, target_modules=["query"])
    return peft.get_peft_model(pretrained("bert", "SequenceClassification"), config)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "inputs", "head"),
    [
        (partial(pretrained, "vit", "ImageClassification"), IMAGES, "classifier.weight"),
        (partial(pretrained, "bert", "SequenceClassification"), TOKENS, "classifier.weight"),
        (partial(pretrained, "llama", "SequenceClassification"), TOKENS, "score.weight"),
        (adapted, TOKENS, "base_model.model.classifier.modules_to_save.default.weight"),
    ],
    ids=["image", "text", "decoder", "LoRA"],
)
def test_a_hugging_face_classifier_gets_the_offset(model, inputs, head):
    trainer = start(lambda net, _x, y: net(inputs, labels=y).loss, model)

    assert_offset(trainer, lambda net: net(inputs).logits, head)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("family", "kind"),
    [("bert", "TokenClassification"), ("bert", "MaskedLM"), ("llama", "CausalLM")],
)
def test_a_hugging_face_model_of_tokens_is_left_alone(family, kind):
    model = partial(pretrained, family, kind)

    assert_left_alone(start(lambda net, _x, _y: net(TOKENS, labels=TOKENS % 3).loss, model))
