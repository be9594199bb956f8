"""A conversion accounts for every tensor, also for those that eval mode does not show."""

import re
from copy import deepcopy

import pytest
import torch
from safetensors.torch import save_file
from torch import nn

from hetertrain._task import build_model, layout_of
from hetertrain._task.conversion.convert import start_from
from hetertrain._task.names import names_metadata
from hetertrain_core.base.errors import TaskError
from tests.support.tasks.growing import task_of

SIGNALS, CLASSES = "abcde", "pqr"
IDS = torch.zeros(2, dtype=torch.long)


class Parts(nn.Module):
    """Has some layers and buffers, and a function of itself and its inputs as ``forward``."""

    def __init__(self, function, **parts):
        super().__init__()
        self.function = function
        for name, each in parts.items():
            is_buffer = type(each) is torch.Tensor
            (self.register_buffer if is_buffer else self.__setattr__)(name, each)

    def forward(self, *inputs):
        return self.function(self, *inputs)


def network(s, c, w):
    layers = nn.Linear(s, w), nn.BatchNorm1d(w), nn.ReLU(), nn.Dropout(), nn.Linear(w, c)
    return nn.Sequential(*layers)


def rows(signals):
    seeds = (torch.Generator().manual_seed(ord(name)) for name in signals)
    return torch.stack([torch.randn(16, generator=each) for each in seeds], 1)


def places(names, wanted):
    return [names.index(name) for name in wanted]


@pytest.fixture
def convert(tmp_path):
    """Train a model of the usual names, and convert it; return both models and the report."""

    def run(build, signals=SIGNALS, classes=CLASSES, width=6, *, inputs=None, line="", **more):
        def task(signals, classes, width, **own):
            own["model"] = lambda _: build(len(signals), len(classes), width)
            own["inputs"] = lambda _: torch.zeros(2, len(signals)) if inputs is None else inputs
            return task_of(None, signals, classes, **own, **more)

        before = task(SIGNALS, CLASSES, 6)
        old = build_model(before, None, seed=1)
        for each in old.state_dict().values():
            each.add_(torch.rand_like(each) / 3 if each.is_floating_point() else 0)
        state = {name: each.clone() for name, each in old.state_dict().items()}
        save_file(state, file := tmp_path / "old.safetensors", names_metadata(before))
        now = task(signals, classes, width, convert_weights=lambda _, old: exec(line, {"old": old}))
        new = build_model(now, None)
        found = start_from(now, new, layout_of(now, new), file)
        return old.eval(), new.eval(), found

    return run


def line_of(convert, *arguments, **options):
    """Return the line with which a refusal says that it is settled."""
    with pytest.raises(TaskError) as refused:
        convert(*arguments, **options)
    assert len(str(refused.value)) <= 500, "the operator would not get all of it"
    return re.search(r"old\.axes \|= \{.*?\}", str(refused.value))[0]


def assert_same(old, new, signals=SIGNALS, classes=CLASSES, **_):
    kept = [name for name in CLASSES if name in classes]
    expected = old(rows(SIGNALS))[:, places(CLASSES, kept)]
    torch.testing.assert_close(new(rows(signals))[:, places(classes, kept)], expected)


def by_mode(m, x):
    return m.net(x) if m.training else m.copy(x)


def with_teacher(m, x):
    with torch.no_grad():
        for own, trained in zip(m.copy.parameters(), m.net.parameters(), strict=True):
            own.lerp_(trained, 0.01 * m.training)
        taught = m.copy(x)
    return (m.net(x), taught) if m.training else m.net(x)


def with_noise(m, x):
    if not m.training:
        return m.copy(x)
    hidden = m.net[:3](x + torch.randn_like(x))
    return m.net[4](nn.functional.dropout(hidden, 0.5)), hidden


def needs_labels(m, x):
    assert not m.training, "it needs labels"
    return m.copy(x)


COPIES = {
    "frozen average": (by_mode, lambda net, *_: deepcopy(net).requires_grad_(False)),
    "average": (by_mode, lambda net, *_: deepcopy(net)),
    "built apart": (by_mode, lambda _, *sizes: network(*sizes)),
    "teacher in loss": (lambda m, x: m.net(x), lambda net, *_: deepcopy(net).requires_grad_(False)),
    "teacher in forward": (with_teacher, lambda net, *_: deepcopy(net).requires_grad_(False)),
    "noise and features": (with_noise, lambda net, *_: deepcopy(net)),
    "needs labels": (needs_labels, lambda net, *_: deepcopy(net)),
}
CHANGES = {
    "everything": {"signals": "xedcba", "classes": "tsrp", "width": 12},
    "wider": {"width": 9},
    "reordered": {"signals": "cabed", "classes": "rpq"},
}


@pytest.mark.variations
@pytest.mark.parametrize(
    "change",
    ["everything", *(pytest.param(n, marks=pytest.mark.soak) for n in ("wider", "reordered"))],
)
@pytest.mark.parametrize("kind", COPIES)
def test_a_network_and_its_copy_both_keep_their_outputs(kind, change, convert):
    (forward, copy), now = COPIES[kind], CHANGES[change]

    def build(*sizes):
        return Parts(forward, net=(net := network(*sizes)), copy=copy(net, *sizes))

    old, new, found = convert(build, **now)

    assert_same(old.net, new.net, **now)
    assert_same(old.copy, new.copy, **now)
    assert found.is_verified, found.outputs
    assert new.net[0].weight.any(1).all(), "new units have incoming weights"


def with_head(forward):
    return lambda s, c, w: Parts(forward, net=network(s, c, w), aux=nn.Linear(w, c))


HEADS = {
    "in loss": with_head(lambda m, x: m.net(x)),
    "in training": with_head(
        lambda m, x: (m.net(x), m.aux(m.net[:3](x))) if m.training else m.net(x)
    ),
    "second output": with_head(lambda m, x: (m.net(x), m.aux(m.net[:3](x)))),
}


@pytest.mark.parametrize("kind", HEADS)
def test_a_second_head_grows_and_is_verified_only_if_forward_uses_it(kind, convert):
    old, new, found = convert(HEADS[kind], **CHANGES["everything"])

    heads = (nn.Sequential(each.net[:3], each.aux) for each in (old, new))
    assert_same(*heads, **CHANGES["everything"])
    assert found.is_verified == (kind != "in loss")


@pytest.mark.parametrize("kind", HEADS)
def test_a_second_head_of_the_classes_length_is_refused_with_the_line_that_moves_it(kind, convert):
    line = line_of(convert, HEADS[kind], classes="rpq")

    old, new, _ = convert(HEADS[kind], classes="rpq", line=line)
    _, other, _ = convert(HEADS[kind], classes="rpq", line=line.replace("'classes'", "None"))

    assert new.aux.weight.equal(old.aux.weight[[2, 0, 1]])
    assert other.aux.weight.equal(old.aux.weight)
    assert_same(old.net, other.net, classes="rpq")


def test_an_unused_layer_that_reads_several_wider_ones_is_refused(convert):
    def build(s, c, w):
        return Parts(lambda m, x: m.net(x), net=network(s, c, w), aux=nn.Linear(2 * w, 1))

    with pytest.raises(TaskError, match=r"'aux\.weight'"):
        convert(build, width=9)


def test_an_unused_list_of_layers_for_single_classes_is_refused(convert):
    def build(s, c, w):
        heads = nn.ModuleList(nn.Linear(w, 1) for _ in range(c))
        return Parts(lambda m, x: m.net(x), net=network(s, c, w), heads=heads)

    _, _, found = convert(build, classes="rpq", line=line_of(convert, build, classes="rpq"))

    assert not found.is_verified


def test_an_average_in_buffers_grows_as_its_network_does(convert):
    def build(*sizes):
        net = network(*sizes)
        averages = {f"average{i}": t.detach().clone() for i, t in enumerate(net.parameters())}
        return Parts(lambda m, x: m.net(x), net=net, **averages)

    _, new, found = convert(build, width=9)

    assert not new.average4[:, 6:].any()
    assert found.is_verified


@pytest.mark.parametrize("signals", ["edcba", "abxcde"])
@pytest.mark.parametrize("is_output", [False, True])
def test_a_decoder_beside_a_classifier_never_stays_in_the_old_order(is_output, signals, convert):
    def build(s, c, w):
        def forward(m, x):
            return (m.net(x), m.decoder(m.net[:3](x))) if is_output else m.net(x)

        return Parts(forward, net=network(s, c, w), decoder=nn.Linear(w, s))

    line = "" if "x" in signals else line_of(convert, build, signals)
    old, new, found = convert(build, signals, line=line)

    assert new.decoder.weight[places(signals, SIGNALS)].equal(old.decoder.weight)
    assert found.is_verified == is_output


def counting(m, x):
    if m.training:
        m.kept.mul_(0.9).add_(m.net(x).detach().mean(0))
    return m.net(x)


BUFFERS = {
    "unused": lambda m, x: m.net(x),
    "written in training": counting,
    "for an integer output": lambda m, x: (m.net(x), (m.net(x) > m.kept).long()),
    "out of reach": lambda m, x: m.net(x).minimum(m.kept + 1e6),
}


@pytest.mark.parametrize("kind", BUFFERS)
def test_a_buffer_for_each_class_that_no_output_shows_moves_after_its_line(kind, convert):
    def build(s, c, w):
        return Parts(BUFFERS[kind], net=network(s, c, w), kept=torch.zeros(c))

    line = line_of(convert, build, classes="rpq")
    old, new, _ = convert(build, classes="rpq", line=line)

    assert new.kept.equal(old.kept[[2, 0, 1]])


def test_constants_that_the_task_builds_in_the_new_order_need_no_line(tmp_path):
    def task(classes):
        def model(_):
            weights = torch.tensor([float(ord(name)) for name in classes])
            parts = {"weights": weights, "other": torch.arange(3.0)}
            return Parts(lambda m, x: m.net(x), net=network(5, 3, 6), **parts)

        return task_of(None, SIGNALS, classes, model=model, inputs=lambda _: torch.zeros(2, 5))

    old, now = task(CLASSES), task("rsp")
    save_file(old.model().state_dict(), file := tmp_path / "old.safetensors", names_metadata(old))

    found = start_from(now, new := now.model(), layout_of(now, new), file)

    assert new.weights.tolist() == [*map(ord, "rsp")]
    assert new.other.tolist() == [0, 1, 2]
    assert found.is_verified


def looked_up(layer, read=lambda layer, ids, _: layer(ids)):
    def build(_, c, w):
        def forward(m, ids):
            return m.head(read(m.last, ids, c).tanh())

        return Parts(forward, last=layer(c, w), head=nn.Linear(w, c))

    return build


LOOKUPS = {
    "embedding": looked_up(nn.Embedding),
    "bag": looked_up(nn.EmbeddingBag, lambda layer, ids, _: layer(ids[:, None])),
    "rows": looked_up(lambda *sizes: nn.Parameter(torch.randn(sizes)), lambda t, ids, _: t[ids]),
    "one-hot": looked_up(
        nn.Linear, lambda layer, ids, c: layer(nn.functional.one_hot(ids, c).float())
    ),
}


@pytest.mark.parametrize("classes", ["prs", "sqpr"], ids=["replaced", "inserted"])
@pytest.mark.parametrize("kind", LOOKUPS)
def test_entries_for_the_ids_of_classes_move_with_them(kind, classes, convert):
    options = {"classes": classes, "inputs": IDS, "input_signals": ()}
    line = "" if len(classes) > 3 else line_of(convert, LOOKUPS[kind], **options)

    old, new, found = convert(LOOKUPS[kind], **options, line=line)

    before, now = (torch.tensor(places(names, "pr")) for names in (CLASSES, classes))
    torch.testing.assert_close(new(now)[:, now], old(before)[:, before])
    assert found.is_verified or (kind, len(classes)) == ("one-hot", 4)


def test_an_embedding_that_is_tied_to_the_head_moves_without_a_line(convert):
    def build(*sizes):
        model = LOOKUPS["embedding"](*sizes)
        model.head.weight = model.last.weight
        return model

    old, new, found = convert(build, classes="rpq", inputs=IDS, input_signals=())

    torch.testing.assert_close(new(torch.tensor([1, 2, 0]))[:, [1, 2, 0]], old(torch.arange(3)))
    assert found.is_verified


@pytest.mark.parametrize("classes", ["rpq", "spqr"])
def test_an_embedding_with_a_row_for_padding_is_refused(classes, convert):
    build = looked_up(lambda c, w: nn.Embedding(c + 1, w))

    assert line_of(convert, build, classes=classes, inputs=IDS, input_signals=())


def test_an_embedding_of_signal_ids_moves_after_its_line(convert):
    def build(s, c, w):
        return Parts(
            lambda m, ids: m.head(m.ids(ids)), ids=nn.Embedding(s, w), head=nn.Linear(w, c)
        )

    line = line_of(convert, build, "edcba", inputs=IDS)
    old, new, found = convert(build, "edcba", inputs=IDS, line=line)

    torch.testing.assert_close(new(torch.arange(5)).flip(0), old(torch.arange(5)))
    assert found.is_verified


def test_a_class_id_in_a_float_signal_is_noticed(convert):
    def build(s, c, w):
        def forward(m, x):
            return m.net(x) + m.last(x[:, 0].long()).sum(1, keepdim=True)

        return Parts(forward, net=network(s, c, w), last=nn.Embedding(c, 2))

    assert "'last.weight': ('classes', None)" in line_of(convert, build, classes="rpq")


def test_an_undeclared_input_of_the_classes_length_moves_after_its_line(convert):
    options = {"classes": "rpq", "inputs": torch.zeros(2, 3), "input_signals": ()}

    def build(_, c, w):
        return network(c, c, w)

    old, new, found = convert(build, **options, line=line_of(convert, build, **options))

    torch.testing.assert_close(new(rows("rpq"))[:, [1, 2, 0]], old(rows(CLASSES)))
    assert found.is_verified


@pytest.mark.parametrize("width", [6, 9])
def test_entries_that_the_comparison_sees_move_without_a_line(width, convert):
    def build(s, c, w):
        def forward(m, x):
            return m.net((x[..., None] + m.ids(torch.arange(s))).tanh().mean(1))

        return Parts(forward, ids=nn.Embedding(s, 4), net=network(4, c, w))

    old, new, found = convert(build, "cabed", width=width)

    assert_same(old, new, "cabed")
    assert found.is_verified


def test_layers_of_single_classes_move_with_them(convert):
    def build(s, c, _):
        heads = nn.ModuleList(nn.Linear(s, 1) for _ in range(c))
        return Parts(lambda m, x: torch.cat([each(x) for each in m.heads], 1), heads=heads)

    old, new, found = convert(build, classes="rpq")

    assert_same(old, new, classes="rpq")
    assert found.is_verified


@pytest.mark.parametrize("now", [("cab", "pqr"), ("abc", "rpq"), ("cab", "qpr")])
@pytest.mark.parametrize("hidden", [3, 8])
def test_equal_lengths_refuse_nothing_that_the_names_explain(now, hidden, tmp_path):
    def task(signals, classes):
        def forward(m, x):
            return m.net(m.conv((x / x.new_tensor([*map(ord, signals)])).mT).mean(2))

        def model(_):
            return Parts(forward, conv=nn.Conv1d(3, hidden, 3), net=network(hidden, 3, hidden))

        return task_of(None, signals, classes, model=model, inputs=lambda _: torch.zeros(2, 4, 3))

    before, after, x = task("abc", CLASSES), task(*now), 100 * torch.randn(8, 4, 3)
    old, new = before.model().eval(), after.model().eval()
    save_file(old.state_dict(), file := tmp_path / "old.safetensors", names_metadata(before))

    start_from(after, new, layout_of(after, new), file)

    found = new(x[..., places("abc", now[0])])[:, places(now[1], CLASSES)]
    torch.testing.assert_close(found, old(x))


@pytest.mark.parametrize(
    "axes",
    [{"gone": ()}, {"aux.bias": "classes"}, {"aux.bias": ("x",)}, {"aux.bias": (None, None)}, []],
)
def test_a_malformed_line_is_a_task_error(axes, convert):
    with pytest.raises(TaskError, match=r"old\.axes"):
        convert(HEADS["in loss"], width=9, line=f"old.axes = {axes!r}")
