"""A model starts from an older one's weights. The old model itself is the judge of the result."""

import json

import pytest
import torch
from safetensors.torch import save_file
from torch import nn
from torch.nn.utils import parametrizations

from hetertrain import load_model
from hetertrain._task import FROZEN_KEY, build_model, frozen_of, layout_of
from hetertrain._task.conversion.convert import start_from
from hetertrain._task.names import NAMES_KEY, names_metadata
from hetertrain_core.aggregation.bound import Start
from hetertrain_core.base.errors import TaskError
from hetertrain_core.learning.batch_norm.layers import FIXED
from tests.support.tasks.growing import (
    LAYERS,
    WINDOW,
    Apply,
    Residual,
    Scaled,
    swap,
    task_of,
    windows,
)

CNN, PERCEPTRON = LAYERS["cnn"], LAYERS["time_first"]
CHANGES = {
    "appended": {"signals": "abcdex", "classes": "pqrs"},
    "inserted": {"signals": "abxcde", "classes": "psqr"},
    "reordered": {"signals": "cabed", "classes": "rpq"},
    "wider": {"width": 10},
    "everything": {"signals": "xedcba", "classes": "tsrp", "width": 12},
}


@pytest.fixture
def file(tmp_path):
    return tmp_path / "old.safetensors"


def trained(task, file):
    """Save a task's model with other weights and statistics than it builds; return the model."""
    model = build_model(task, None, seed=0)
    layout = layout_of(task, model)
    shared = {place.name for place in layout.places if place.role.travels}
    frozen = {FROZEN_KEY: json.dumps(frozen_of(task, model))}
    for name, each in model.state_dict().items():
        if each.is_floating_point() and name in shared and not name.startswith("0."):
            each.add_((torch.rand_like if "var" in name else torch.randn_like)(each), alpha=0.2)
    state = {name: each.clone() for name, each in model.state_dict().items() if name in shared}
    save_file(state, file, names_metadata(task) | frozen)
    return model.eval()


def converted(task, file):
    model = build_model(task, None)
    found = start_from(task, model, layout_of(task, model), file)
    assert model.training
    return model.eval(), found


def scores(model, signals, classes, wanted):
    """Return the ``wanted`` classes' scores against the first of them, which a softmax keeps."""
    output = model(windows(signals))[..., -len(classes) :]
    chosen = output[..., [classes.index(name) for name in wanted]]
    return chosen - chosen[..., :1]


def assert_same(old, new, signals="abcde", classes="pqr", **_):
    kept = [name for name in "pqr" if name in classes]
    expected = scores(old, "abcde", "pqr", kept)
    torch.testing.assert_close(scores(new, signals, classes, kept), expected, atol=1e-4, rtol=1e-4)


def assert_all_learn(model, signals):
    """Two steps reach every row and column of each matrix, and leave no two rows equal."""
    before = {name: each.clone() for name, each in model.named_parameters()}
    optimizer = torch.optim.Adam(model.parameters(), 1e-3)
    for _ in range(2):
        optimizer.zero_grad()
        output = model.train()(windows(signals))
        (output * torch.randn_like(output)).sum().backward()
        optimizer.step()
    for name, each in model.named_parameters():
        if each.dim() > 1 and "reverse" not in name:  # The last step is its first.
            moved = (each != before[name]).reshape(*each.shape[:2], -1).any(2)
            assert moved.any(0).float().mean() > 0.9, name
            assert moved.any(1).float().mean() > 0.9, name
            assert len(each.unique(dim=0)) == len(each), name


@pytest.mark.combinations
@pytest.mark.variations
@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("kind", LAYERS)
def test_old_inputs_give_the_old_outputs_and_the_new_parts_learn(kind, change, file):
    old, now = trained(task_of(LAYERS[kind]), file), {"signals": "abcde"} | CHANGES[change]
    if (kind, change) == ("detector", "reordered"):  # Nothing shows where its classes are.
        now["classes"] = "pqr"
    if (kind, change) == ("joined", "everything"):  # Signals and units share an axis.
        del now["width"]

    new, found = converted(task_of(LAYERS[kind], **now), file)

    assert_same(old, new, **now)
    assert found.is_verified, found.outputs
    assert found.start is (Start.TRAINED if change == "reordered" else Start.PARTLY_TRAINED)
    assert sorted([*found.kept, *found.filled]) == sorted(old.state_dict())
    assert_all_learn(new, now["signals"])


@pytest.mark.combinations
@pytest.mark.variations
@pytest.mark.parametrize("is_named", [False, True], ids=["never named", "named now"])
@pytest.mark.parametrize("kind", LAYERS)
def test_without_old_names_new_entries_are_the_last_and_none_wins(kind, is_named, file):
    old, now = trained(task_of(LAYERS[kind], is_named=False), file), CHANGES["appended"]

    new, found = converted(task_of(LAYERS[kind], **now, is_named=is_named), file)

    assert_same(old, new, **now)
    assert found.is_verified
    assert found.outputs.endswith("if the assumptions above hold")
    assert [text.split(" are")[0] for text in found.notes] == [
        "assumed that the new signals",
        "assumed that the new classes",
    ]
    assert (new(windows("abcdex")).argmax(-1) != new(windows("abcdex")).shape[-1] - 1).all()


def test_the_lines_list_what_was_kept_and_filled(file):
    trained(task_of(PERCEPTRON), file)

    _, found = converted(task_of(PERCEPTRON, "abcdxe"), file)

    assert found.is_verified
    assert [line.split(maxsplit=1) for line in found.lines()][1:3] == [
        ["kept", "2.bias, 4.weight, 4.bias"],
        ["filled", "0.mean [5] to [6], 0.std [1, 5] to [1, 6], 2.weight [6, 40] to [6, 48]"],
    ]
    assert all(text in str(list(found.lines())) for text in ("new x; moved e", found.outputs))


@pytest.mark.parametrize("signals", ["abde", "abxde"], ids=["removed", "replaced"])
def test_a_removed_signal_counts_as_its_mean(signals, file):
    old, at_mean = trained(task_of(CNN), file), windows("abcde")
    at_mean[..., 2] = 900

    new, found = converted(task_of(CNN, signals), file)

    torch.testing.assert_close(new(windows(signals)), old(at_mean))
    assert (found.is_verified, "removed" in found.outputs) == (True, True)


def test_outputs_behind_a_softmax_are_not_called_the_same(file):
    trained(task_of(LAYERS["signals_first"]), file)

    _, found = converted(task_of(LAYERS["signals_first"], classes="pqrs"), file)

    assert (found.is_verified, "softmax" in found.outputs) == (True, True)


@pytest.mark.parametrize("norm", [parametrizations.weight_norm, nn.utils.weight_norm])
@pytest.mark.filterwarnings("ignore::FutureWarning")
def test_layers_with_weight_norm_grow(norm, file):
    def layers(s, c, w):
        first, second = norm(nn.Linear(WINDOW * s, w)), norm(nn.Linear(w, w))
        return nn.Flatten(), first, nn.Tanh(), second, nn.Tanh(), nn.Linear(w, c)

    old = trained(task_of(layers), file)

    new, found = converted(task_of(layers, **CHANGES["everything"]), file)

    assert_same(old, new, **CHANGES["everything"])
    assert found.is_verified
    assert_all_learn(new, "xedcba")


@pytest.mark.parametrize("signals", ["abxcde", "cabed"])
def test_layers_of_single_signals_move_with_them(signals, file):
    class Branches(nn.ModuleList):
        def forward(self, x):
            return torch.cat([layer(x[..., i]) for i, layer in enumerate(self)], 1).tanh()

    def layers(s, c, _):
        return Branches(nn.Linear(WINDOW, 2) for _ in range(s)), nn.Linear(2 * s, c)

    old = trained(task_of(layers), file)

    new, found = converted(task_of(layers, signals), file)

    assert_same(old, new, signals)
    assert found.is_verified == ("x" not in signals)
    assert_all_learn(new, signals)
    assert converted(task_of(layers, "abde"), file)[1].dropped == ("1.2.bias", "1.2.weight")


def test_a_last_signal_joins_the_layer_that_reads_only_some_signals(file):
    class Groups(nn.ModuleList):
        def forward(self, x):
            return self[0](x[:, 0, :3]) + self[1](x[:, 0, 3:])

    def task(signals):
        sizes = 3, len(signals) - 3
        return task_of(None, signals, model=lambda _: Groups(nn.Linear(n, 3) for n in sizes))

    old = trained(task("abcde"), file)

    new, found = converted(task("abcdex"), file)

    assert_same(old, new, "abcdex")
    assert found.is_verified
    with pytest.raises(TaskError, match=r"no axis of a tensor clearly follows.*set the old"):
        converted(task("abcxde"), file)


def test_rows_with_as_many_outputs_as_signals_are_reordered_only_by_names(file):
    def task(signals, classes):
        def layers(*_):
            return nn.Linear(5, 6), nn.Tanh(), nn.Linear(6, 5)

        return task_of(layers, signals, classes, inputs=lambda _: torch.zeros(2, 5))

    old, rows = trained(task("abcde", ""), file), windows("edcba")[:, 0]
    with pytest.raises(TaskError, match="Declare output_classes"):
        converted(task("edcba", ""), file)

    classifier, _ = converted(task("edcba", "pqrst"), file)
    autoencoder, _ = converted(task("edcba", "edcba"), file)

    torch.testing.assert_close(classifier(rows), old(rows.flip(1)))
    torch.testing.assert_close(autoencoder(rows), old(rows.flip(1)).flip(1))


def test_an_autoencoders_output_follows_its_signals(file):
    def layers(s, _, w):
        return nn.Linear(s, w), nn.Tanh(), nn.Linear(w, s)

    old = trained(task_of(layers, classes=""), file)

    new, _ = converted(task_of(layers, "axbcde", classes=""), file)

    torch.testing.assert_close(new(windows("axbcde"))[..., [0, 2, 3, 4, 5]], old(windows("abcde")))


@pytest.mark.parametrize("signals", ["xabcde", "edcba"])
@pytest.mark.parametrize("attributes", [{}, {"shared": ("2.*", "4.*")}, {"local": ("0.*",)}])
def test_scales_that_the_task_builds_itself_stay_as_built(signals, attributes, file):
    def task(signals):
        def model(_):
            scaled = Scaled(signals, persistent=bool(attributes))
            return nn.Sequential(scaled, *PERCEPTRON(len(signals), 3, 6))

        return task_of(None, signals, model=model, **attributes)

    old = trained(task("abcde"), file)

    new, found = converted(task(signals), file)

    assert_same(old, new, signals)
    assert found.is_verified
    assert list(found.filled) == ["2.weight"]


@pytest.mark.parametrize("signals", ["abxcde", "edcba"])
def test_scales_in_the_tasks_code_are_no_obstacle(signals, file):
    def task(signals):
        def model(_):
            scaled = Scaled(signals)
            return nn.Sequential(Apply(scaled.forward), *PERCEPTRON(len(signals), 3, 6))

        return task_of(None, signals, model=model)

    old = trained(task("abcde"), file)

    new, found = converted(task(signals), file)

    assert_same(old, new, signals)
    assert found.outputs.startswith("not compared")


@pytest.mark.parametrize("signals", ["abxcde", "edcba"])
def test_a_decoder_whose_error_is_the_output_follows_the_signals(signals, file):
    class Scorer(nn.Sequential):
        def forward(self, x):
            return (super().forward(x) - x).square().mean(1)

    def layers(s, _, w):
        return nn.Flatten(), Scorer(nn.Linear(WINDOW * s, w), nn.Linear(w, WINDOW * s))

    old = trained(task_of(layers, classes=""), file)

    new, _ = converted(task_of(layers, signals, classes=""), file)

    rows = new[2][1].bias.view(WINDOW, -1)[:, [signals.index(name) for name in "abcde"]]
    assert rows.flatten().equal(old[2][1].bias)


def test_other_frozen_tensors_are_not_called_verified(file):
    trained(task_of(CNN, shared=("2.*", "10.*")), file)

    _, found = converted(task_of(CNN, "abcdex", shared=("2.*", "10.*")), file)

    assert (found.is_verified, "5.bias, 5.weight" in found.outputs) == (False, True)


def test_a_tied_vocabulary_grows(file):
    def task(classes):
        def model(_):
            layers = nn.Sequential(
                nn.Identity(), nn.Embedding(len(classes), 4), nn.Linear(4, len(classes))
            )
            layers[2].weight = layers[1].weight
            return layers

        return task_of(None, "", classes, model=model, inputs=lambda _: torch.tensor([[0, 1]]))

    old, tokens = trained(task("pqr"), file), torch.tensor([[0, 1, 2]])

    new, found = converted(task("pqrs"), file)

    torch.testing.assert_close(new(tokens)[..., :3], old(tokens))
    assert list(found.filled) == ["1.weight", "2.bias"]


def test_an_inserted_residual_block_begins_without_effect(file):
    def deeper(s, c, w):
        *body, head = PERCEPTRON(s, c, w)
        return *body, nn.Dropout(), Residual(nn.Linear(w, 9), nn.Tanh(), nn.Linear(9, w)), head

    old = trained(task_of(PERCEPTRON), file)

    new, found = converted(task_of(deeper, **CHANGES["inserted"]), file)

    assert_same(old, new, **CHANGES["inserted"])
    assert found.new == ("5.0.weight", "5.0.bias", "5.2.weight", "5.2.bias")
    assert not found.is_verified
    assert_all_learn(new, "abxcde")


def test_a_layer_that_is_inserted_in_the_way_starts_fresh_and_the_head_is_found(file):
    def deeper(s, c, w):
        *body, head = PERCEPTRON(s, c, w)
        return *body, nn.Linear(w, w), nn.Tanh(), head

    old = trained(task_of(PERCEPTRON), file)

    new, found = converted(task_of(deeper), file)

    assert new[6].weight.equal(old[4].weight)
    assert found.new == ("4.weight", "4.bias")
    assert new[4].weight.all()


def test_a_second_head_starts_fresh_and_the_first_is_verified(file):
    class Heads(nn.Module):
        def __init__(self, w, count):
            super().__init__()
            self.heads = nn.ModuleList(nn.Linear(w, 3) for _ in range(count))

        def forward(self, x):
            return [head(x) for head in self.heads]

    trained(task_of(lambda s, c, w: (*PERCEPTRON(s, c, w)[:3], Heads(w, 1))), file)

    _, found = converted(task_of(lambda s, c, w: (*PERCEPTRON(s, c, w)[:3], Heads(w, 2))), file)

    assert found.new == ("4.heads.1.weight", "4.heads.1.bias")
    assert found.is_verified


def test_units_before_a_layer_norm_change_the_outputs_and_say_so_but_learn(file):
    def layers(s, c, w):
        return nn.Flatten(), nn.Linear(WINDOW * s, w), nn.LayerNorm(w), nn.Tanh(), nn.Linear(w, c)

    trained(task_of(layers), file)

    new, found = converted(task_of(layers, width=9), file)

    assert found.outputs.startswith("not the same")
    assert len(new[2].weight.unique(dim=0)) == 9


def test_code_with_fixed_sizes_is_converted_but_not_called_verified(file):
    def layers(s, c, w):
        return Apply(lambda x: x.reshape(len(x), WINDOW * s)), *PERCEPTRON(s, c, w)

    old = trained(task_of(layers), file)

    new, found = converted(task_of(layers, **CHANGES["everything"]), file)

    assert_same(old, new, **CHANGES["everything"])
    assert found.outputs.startswith("not compared")


def test_fixed_statistics_move_again_if_they_have_new_channels(file):
    def fixed(_, old):
        old.tensors |= {n: torch.tensor(FIXED) for n in old.tensors if "tracked" in n}

    trained(task_of(CNN), file)

    wider, _ = converted(task_of(CNN, width=8, convert_weights=fixed), file)
    same, _ = converted(task_of(CNN, classes="pqrs", convert_weights=fixed), file)

    assert (wider[3].num_batches_tracked, same[3].num_batches_tracked) == (0, FIXED)


def frozen_reader(s, c, w):
    layers = PERCEPTRON(s, c, w)
    layers[1].requires_grad_(False)
    return layers


def anchors(s, c, w):
    return PERCEPTRON(s, 3 * c, w)


UNITS = dict.fromkeys("abcde", "km/h")
REFUSED = {
    "narrower": (CNN, {}, {"width": 4}, "has shrunk from 6 to 4"),
    "fewer unnamed": (CNN, {"is_named": False}, {"signals": "abcd"}, "Declare input_signals"),
    "inserted unnamed": (CNN, {"is_named": False}, {"signals": "abxcde"}, "are not the last"),
    "unit": (CNN, {"input_signals": UNITS}, {"input_signals": UNITS | {"c": "m/s"}}, "'c' was km"),
    "no inputs": (CNN, {}, {"signals": "edcba", "inputs": lambda _: None}, r"inputs\(\)"),
    "frozen": (frozen_reader, {}, {"signals": "abcdex"}, "'2.weight' is frozen"),
    "flat anchors": (anchors, {}, {"classes": "psqr"}, "no axis of a tensor clearly follows"),
    "window or signal": (
        PERCEPTRON,
        {"signals": "abc", "is_named": False},
        {"signals": "abcdex", "is_named": False},
        "could belong to several axes",
    ),
    "outputs like signals": (
        PERCEPTRON,
        {"classes": "pqrst", "output_classes": ()},
        {"signals": "edcba", "classes": "pqrst", "output_classes": ()},
        "Declare output_classes",
    ),
}


@pytest.mark.variations
@pytest.mark.parametrize("case", REFUSED)
def test_what_is_ambiguous_is_refused_with_a_remedy(case, file):
    layers, before, now, text = REFUSED[case]
    trained(task_of(layers, **before), file)

    with pytest.raises(TaskError, match=text):
        converted(task_of(layers, **now), file)


def test_a_longer_kernel_is_refused(file):
    def layers(size):
        return lambda s, c, _: (swap(), nn.Conv1d(s, c, size, padding="same"))

    trained(task_of(layers(3)), file)

    with pytest.raises(TaskError, match=r"axis 2.*'2\.weight'\D+3\D+7"):
        converted(task_of(layers(7)), file)


def test_the_tasks_own_conversion_names_renames_and_runs_only_once(file):
    def convert_weights(_, old):
        old.input_signals, old.output_classes = list("abcde"), list("pqr")
        old.tensors["4.bias"] = old.tensors.pop("offset")

    old, now = trained(task_of(PERCEPTRON, is_named=False), file), CHANGES["inserted"]
    save_file({n.replace("4.bias", "offset"): each for n, each in old.state_dict().items()}, file)
    with pytest.raises(TaskError, match=r"'offset'.*'4\.bias'"):
        converted(task_of(PERCEPTRON), file)
    task = task_of(PERCEPTRON, **now, convert_weights=convert_weights)

    new, _ = converted(task, file)
    save_file(new.state_dict(), file, names_metadata(task))
    again, found = converted(task, file)

    assert_same(old, again, **now)
    assert (found.filled, found.new, found.dropped, found.notes) == ({}, (), (), ())


def test_load_model_refuses_weights_for_another_order(file):
    trained(task_of(CNN), file)

    with pytest.raises(TaskError, match=r"'q'\D+1\D+0"):
        load_model(task_of(CNN, classes="qpr"), file)


@pytest.mark.parametrize("text", ["[", "[]", '{"signals": ["a"]}', '{"classes": "p"}'])
def test_malformed_names_are_a_task_error(text, file):
    save_file(trained(task_of(CNN), file).state_dict(), file, {NAMES_KEY: text})

    with pytest.raises(TaskError):
        converted(task_of(CNN), file)
