"""A trial names the encoders and scalers that differ between vehicles and feed the model."""

import subprocess
import sys
from collections import Counter
from functools import cache
from pathlib import Path

import lightning.pytorch as pl
import numpy as np
import pandas as pd
import pytest
import torch
from sklearn import preprocessing as sk
from sklearn.base import BaseEstimator, TransformerMixin
from sklearn.compose import make_column_transformer
from sklearn.decomposition import PCA
from sklearn.feature_extraction import DictVectorizer
from sklearn.feature_extraction.text import CountVectorizer, TfidfVectorizer
from sklearn.impute import SimpleImputer
from sklearn.model_selection import GroupShuffleSplit, train_test_split
from sklearn.pipeline import make_pipeline
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from hetertrain import Task, try_task
from hetertrain_core.base.errors import FindingsError, TaskError
from hetertrain_lab.trial import run
from hetertrain_lab.trial.checks.probe import probe_task
from hetertrain_lab.trial.data import TrialData
from hetertrain_lab.trial.process_state import importable, restored_state
from hetertrain_lab.trial.settings import TrialSettings
from tests.support.plugins.marks import with_soak
from tests.support.simulation.trials import no_forecast
from tests.support.tasks.lightning_modules import task_of

pytestmark = pytest.mark.usefixtures("blank_plots")

STATES = ["charging", "driving", "faulty", "parked"]
SIGNALS, ALIKE = ["volts", "amperes"], ["amperes", "celsius"]


def table(node):
    """The cars differ in their volts and trips, and each lacks another state."""
    car, rows = int(node.labels["index"]), 200
    noise = np.random.default_rng(car).normal(size=(3, rows))
    return pd.DataFrame(
        {
            "volts": 380 + 15 * (noise[0] + 2 * car),
            "amperes": 40 + 30 * noise[1],
            "celsius": 25 + 8 * noise[2],
            "state": np.resize([each for each in STATES if each != STATES[car]], rows),
            "gear": np.resize(["drive", "neutral", "reverse"][: 2 + (car > 0)], rows),
            "trip": 100 * car + np.arange(rows) // 20,
        }
    )


def tensor(values):
    values = values if torch.is_tensor(values) else torch.tensor(np.array(values, float))
    return values.float().reshape(len(values), -1)


def task_with(prepare, **attributes):
    """Return a task whose batches have what ``prepare`` makes of a table, and random targets."""

    class Prepared(Task):
        headline_metric, headline_direction = "loss", "min"

        def model(self):
            return nn.Linear(1, 1)

        def train_batches(self, node):
            inputs = tensor(result := prepare(table(node)))
            targets = tensor(result.amperes) if hasattr(result, "amperes") else None
            targets = torch.randn(len(inputs), 1) if targets is None else targets
            return DataLoader(TensorDataset(inputs, targets), 16, shuffle=True)

        def examples(self, _node):
            return 200

        def loss(self, model, batch):
            mixed = batch[0] @ torch.linspace(0.01, 0.02, batch[0].shape[1])[:, None]
            return (model(mixed) - batch[1]).abs().mean()

        def optimizer(self, model):
            return torch.optim.SGD(model.parameters(), 0.01)

        def evaluate(self, model, _node):
            return {"loss": model(torch.ones(1)).abs().sum()}

    return type("Prepared", (Prepared,), {"__module__": __name__, **attributes})


def warnings_of(task):
    return tuple(map(str, findings_of(task)))


def findings_of(task):
    with restored_state(), importable(task) as reference:
        settings = TrialSettings(task=reference, directory=Path())
        return probe_task(settings, TrialData(num_vehicles=3)).findings


def standardised(values, **options):
    return (values - values.mean(**options)) / values.std(**options)


def by_attributes(rows):
    scaler = sk.StandardScaler().fit(rows[SIGNALS])
    return (rows[SIGNALS] - scaler.mean_) / scaler.scale_


def in_parts(rows):
    scaler = sk.StandardScaler()
    for part in (rows[:100], rows[100:]):
        scaler.partial_fit(part[SIGNALS])
    return scaler.transform(rows[SIGNALS])


def numbered(rows, order=list):
    return rows.state.map({name: code for code, name in enumerate(order(rows.state.unique()))})


def one_hot(rows):
    return nn.functional.one_hot(torch.tensor(sk.LabelEncoder().fit_transform(rows.state)), 3)


def stratified(rows):
    codes = sk.LabelEncoder().fit_transform(rows.state)
    return train_test_split(codes, stratify=codes)[0]


def split_by_trip(rows):
    groups = sk.LabelEncoder().fit_transform(rows.trip)
    return rows[ALIKE].iloc[next(GroupShuffleSplit(random_state=0).split(rows, groups=groups))[0]]


def translated(rows):
    codes, names = pd.factorize(rows.state)
    return np.array([STATES.index(each) for each in names])[codes]


def noisy(rows):
    return rows[ALIKE] + np.random.normal(size=(len(rows), 2)) * rows.volts.std()


def unit_range(values, low, high):
    return 2 * (values - low) / (high - low) - 1


def tensor_range(rows):
    values = tensor(rows[SIGNALS])
    return unit_range(values, values.min(0).values, values.max(0).values)


class Centred(TransformerMixin, BaseEstimator):
    def fit(self, values, _targets=None):
        self.centre_ = np.median(values, axis=0)
        return self

    def transform(self, values):
        return values - self.centre_


ENCODERS = {
    "LabelEncoder": lambda rows: sk.LabelEncoder().fit_transform(rows.state),
    "LabelEncoder, one-hot": one_hot,
    "LabelEncoder, stratified": stratified,
    "LabelBinarizer": lambda rows: sk.LabelBinarizer().fit_transform(rows.state),
    "OrdinalEncoder": lambda rows: sk.OrdinalEncoder().fit_transform(rows[["gear", "state"]]),
    "OneHotEncoder": lambda rows: sk.OneHotEncoder().fit_transform(rows[["state"]]).toarray(),
    "factorize": lambda rows: pd.factorize(rows.state)[0],
    "factorize, as a method": lambda rows: rows.state.factorize(sort=True)[0],
    "get_dummies": lambda rows: pd.get_dummies(rows[["amperes", "state"]]),
    "codes": lambda rows: rows.state.astype("category").cat.codes,
    "codes, of a Categorical": lambda rows: pd.Categorical(rows.state).codes,
    "unique": numbered,
    "unique, sorted": lambda rows: numbered(rows, sorted),
    "unique, of NumPy": lambda rows: np.unique(rows.state, return_inverse=True)[1],
    "unique, as a list": lambda rows: list(map(list(np.unique(rows.state)).index, rows.state)),
    "sorted(set": lambda rows: list(map(sorted(set(rows.state)).index, rows.state)),
    "sorted(set, of counts": lambda rows: list(map(sorted(Counter(rows.state)).index, rows.state)),
    "sorted(set, one-hot": lambda rows: np.eye(4)[
        [sorted({*rows.state}).index(rows.state[0])] * 99
    ],
    "CountVectorizer": lambda rows: CountVectorizer().fit_transform(rows.state).toarray(),
    "TfidfVectorizer": lambda rows: TfidfVectorizer().fit_transform(rows.state + " now").toarray(),
    "DictVectorizer": lambda rows: DictVectorizer(sparse=False).fit_transform(
        [{state: 1} for state in rows.state]
    ),
}
SCALERS = {
    "StandardScaler": lambda rows: sk.StandardScaler().fit_transform(rows[SIGNALS]),
    "StandardScaler, by its attributes": by_attributes,
    "StandardScaler, in parts": in_parts,
    "MinMaxScaler": lambda rows: sk.MinMaxScaler().fit(rows[SIGNALS]).transform(rows[SIGNALS]),
    "RobustScaler, in a pipeline": lambda rows: make_pipeline(
        SimpleImputer(), sk.RobustScaler()
    ).fit_transform(rows[SIGNALS]),
    "StandardScaler, for some columns": lambda rows: make_column_transformer(
        (sk.StandardScaler(), ALIKE), (sk.StandardScaler(), ["volts"])
    ).fit_transform(rows),
    "PCA": lambda rows: PCA(2).fit_transform(rows[SIGNALS]),
    "Centred": lambda rows: Centred().fit_transform(rows[SIGNALS].to_numpy()),
    "std, of a frame": lambda rows: standardised(rows[SIGNALS]),
    "std, of each column": lambda rows: rows[SIGNALS].apply(standardised),
    "std, of an array": lambda rows: standardised(rows[SIGNALS].to_numpy(), axis=0),
    "std, of NumPy": lambda rows: (v := rows.volts.to_numpy()) / (np.std(v) + 1e-8) - np.mean(v),
    "std, without NaN": lambda rows: (rows.volts - rows.volts.mean()) / np.nanstd(rows.volts),
    "std, of a tensor": lambda rows: standardised(tensor(rows[SIGNALS]), dim=0, keepdim=True),
    "max, of a frame": lambda rows: unit_range(v := rows[SIGNALS], v.min(), v.max()),
    "max, of an array": lambda rows: unit_range(v := rows[SIGNALS].to_numpy(), v.min(0), v.max(0)),
    "max, of a tensor": tensor_range,
}
HARMLESS = {
    "alike data": lambda rows: sk.StandardScaler().fit_transform(rows[ALIKE]),
    "alike extremes": lambda rows: sk.MinMaxScaler().fit_transform(rows[ALIKE]),
    "alike data by hand": lambda rows: standardised(rows[ALIKE]),
    "fixed classes": lambda rows: sk.LabelEncoder().fit(STATES).transform(rows.state),
    "fixed categories": lambda rows: pd.Categorical(rows.state, STATES).codes,
    "fixed dummies": lambda rows: pd.get_dummies(rows.state).reindex(columns=STATES, fill_value=0),
    "translated codes": translated,
    "the last class is missing": lambda rows: sk.LabelEncoder().fit_transform(rows.gear),
    "constants": lambda rows: sk.MinMaxScaler().fit([[0], [500]]).transform(tensor(rows.volts)),
    "no state": lambda rows: sk.Normalizer().fit_transform(rows[SIGNALS]),
    "unused": lambda rows: (sk.StandardScaler().fit_transform(rows[SIGNALS]), rows[ALIKE])[1],
    "unused column": lambda rows: sk.StandardScaler().fit_transform(rows[SIGNALS])[:, 1],
    "unused column by hand": lambda rows: standardised(rows[SIGNALS]).amperes,
    "groups of a split": split_by_trip,
    "every third trip": lambda rows: rows[ALIKE][pd.factorize(rows.trip)[0] % 3 > 0],
    "the first trips": lambda rows: rows[ALIKE][rows.trip.isin(rows.trip.unique()[:8])],
    "outliers": lambda rows: rows[ALIKE][standardised(rows.volts).abs() < 2],
    "outliers by a scaler": lambda rows: rows[ALIKE][
        abs(sk.StandardScaler().fit_transform(rows[["volts"]])[:, 0]) < 2
    ],
    "noise": noisy,
    "trip by trip": lambda rows: pd.concat(
        rows[ALIKE][rows.trip == trip] for trip in sorted(set(rows.trip))
    ),
    "integers, trip by trip": lambda rows: np.concatenate(
        [
            np.c_[rows.amperes[rows.trip == trip] // 9, range(20)]
            for trip in np.unique(rows.trip)[:9]
        ]
    ),
    "a sorted constant": lambda rows: list(map(sorted(set(STATES)).index, rows.state)),
    "the number of classes": lambda rows: rows[ALIKE] / len(sorted(set(rows.state))),
    "shares of the classes": lambda rows: (
        rows[ALIKE] * np.unique(rows.state, return_counts=True)[1][0]
    ),
    "a fixed vocabulary": lambda rows: (
        CountVectorizer(vocabulary=STATES).fit_transform(rows.state).toarray()
    ),
    "each row": lambda rows: standardised(tensor(rows[SIGNALS]), dim=1, keepdim=True),
    "each window": lambda rows: np.concatenate(
        [standardised(each) for each in rows.volts.to_numpy().reshape(20, 10)]
    ),
    "distance to the maximum": lambda rows: rows.volts.max() - rows.volts,
}
FURTHER_ENCODERS = (
    *("LabelEncoder, one-hot", "LabelEncoder, stratified", "LabelBinarizer", "TfidfVectorizer"),
    *("codes, of a Categorical", "unique, sorted", "unique, as a list", "sorted(set, one-hot"),
)
FURTHER_SCALERS = (
    *("MinMaxScaler", "StandardScaler, for some columns", "std, of each column", "std, of NumPy"),
    "max, of a tensor",
)
FURTHER_HARMLESS = (
    *("alike extremes", "fixed categories", "unused column by hand", "the first trips"),
    *("outliers by a scaler", "integers, trip by trip", "shares of the classes", "each window"),
)


@pytest.mark.variations
@pytest.mark.parametrize("name", with_soak(ENCODERS, *FURTHER_ENCODERS))
def test_an_encoder_with_other_classes_on_each_vehicle_is_an_error(name):
    (finding,) = findings_of(task_with(ENCODERS[name]))
    assert (finding.code, finding.severity) == ("encoder_differs", "error")
    assert name.partition(",")[0] in finding.text
    assert all(each in str(finding) for each in ("driving'", "test_own_fits.py:", "one fixed list"))


def test_the_codes_of_pytorch_are_an_error_too():
    task = task_with(lambda rows: torch.tensor(rows.trip.to_numpy()).unique(return_inverse=True)[1])
    assert [each.code for each in findings_of(task) if each.is_error] == ["encoder_differs"]


@pytest.mark.slow
def test_codes_that_only_tell_a_batchs_groups_apart_are_not_named():
    def loss(_task, model, batch):
        return ((model(batch[1]) - model(batch[1]).T) * (batch[0] == batch[0].T)).abs().mean()

    for codes in (lambda rows: pd.factorize(rows.trip)[0], numbered):
        assert findings_of(task_with(codes, loss=loss)) == ()


@pytest.mark.variations
@pytest.mark.parametrize("name", with_soak(SCALERS, *FURTHER_SCALERS))
def test_a_scaler_with_other_statistics_on_each_vehicle_is_named(name):
    (finding,) = findings_of(task_with(SCALERS[name]))
    warning = str(finding)
    assert not finding.is_error
    assert f"{name.partition(',')[0]} to its own data (test_own_fits.py:" in warning
    assert all(each in warning for each in (" becomes ", "--scaling", "statistics.md"))


@pytest.mark.variations
@pytest.mark.parametrize("name", with_soak(HARMLESS, *FURTHER_HARMLESS))
def test_a_fit_that_agrees_or_does_not_feed_the_model_is_not_named(name):
    assert warnings_of(task_with(HARMLESS[name])) == ()


def test_the_example_is_of_a_column_that_the_model_gets():
    task = task_with(lambda rows: standardised(rows[["trip", "volts"]]).volts)
    assert "column 'volts'" in warnings_of(task)[0]


def test_a_vehicle_with_its_own_last_layer_may_have_its_own_classes():
    task = task_with(ENCODERS["LabelEncoder"], local=("bias",))
    assert warnings_of(task) == ()


def test_codes_that_a_batch_carries_but_the_loss_ignores_are_not_named():
    def loss(_task, model, batch):
        return model(batch[1]).abs().mean()

    assert warnings_of(task_with(lambda rows: pd.factorize(rows.state)[0], loss=loss)) == ()


@pytest.mark.parametrize("fit", [SCALERS["StandardScaler"], ENCODERS["LabelEncoder"]])
def test_a_fit_behind_a_cache_cannot_be_tested_and_is_a_warning(fit):
    task = task_with(fit)
    load, nodes = cache(lambda key: task().train_batches(nodes[key])), {}

    def train_batches(_task, node):
        return load(nodes.setdefault(node.id, node).id)

    (finding,) = findings_of(type("Cached", (task,), {"train_batches": train_batches}))
    assert not finding.is_error


@pytest.mark.slow
def test_a_scaler_that_a_data_module_fits_and_its_hook_applies_is_named():
    class Cells(pl.LightningDataModule):
        def __init__(self, node):
            super().__init__()
            self.rows = tensor(table(node)[["volts", *ALIKE, "trip"]])

        def setup(self, **_stage):
            self.scaler = sk.StandardScaler().fit(self.rows)

        def train_dataloader(self):
            return DataLoader(self.rows, 16)

        val_dataloader = train_dataloader

        def on_after_batch_transfer(self, batch, _index):
            return tensor(self.scaler.transform(batch))

    task = type("Cells", (type(task_of()),), {"data": lambda _, node: Cells(node)})
    (warning,) = warnings_of(task)
    assert f"test_own_fits.py:{Cells.setup.__code__.co_firstlineno + 1})" in warning


def test_a_failure_names_an_encoder_that_may_have_caused_it():
    def loss(_task, model, batch):
        return model(batch[0] @ torch.ones(3, 1)).sum()

    task = task_with(lambda rows: pd.get_dummies(rows.state[rows.state != "charging"]), loss=loss)
    with pytest.raises(TaskError, match="get_dummies"):
        warnings_of(task)


def test_the_libraries_are_left_as_they_were():
    owners = (TransformerMixin, pd, pd.Series, pd.DataFrame, pd.Categorical, np._core._methods)

    def state():
        return [dict(vars(each)) for each in (*owners, pd.Series.cat)], list(sys.meta_path)

    warnings_of(task_with(SCALERS["StandardScaler"]))
    before = state()
    with pytest.raises(TaskError):
        warnings_of(task_with(lambda rows: rows.missing))
    assert state() == before
    assert "__getattribute__" not in vars(TransformerMixin)


@pytest.mark.slow
def test_a_trial_fails_with_its_result_unless_the_error_is_accepted(monkeypatch, tmp_path):
    monkeypatch.setattr(run, "forecast", no_forecast)
    options = {"vehicles": 2, "steps": 8, "step_seconds": 0.1, "skip_export": True}
    task = task_with(ENCODERS["LabelEncoder"])
    with pytest.raises(FindingsError, match=r"(?s)LabelEncoder.*--accept encoder_differs") as error:
        try_task(task, accept=["split_unstable"], output=tmp_path, **options)
    assert error.value.result.metrics
    assert "Error encoder_differs" in Path(error.value.result.details["report"]).read_text()
    result = try_task(task, accept=["encoder_differs"], **options)
    assert sum(each.startswith("accepted encoder_differs: ") for each in result.warnings) == 1


LATE = """
import pathlib, sys, torch
from hetertrain import Task
from hetertrain_lab.trial.data import TrialData
from hetertrain_lab.trial.checks.probe import probe_task
from hetertrain_lab.trial.settings import TrialSettings

class Late(Task):
    def model(self): return torch.nn.Linear(1, 1)
    def examples(self, node): return 100
    def loss(self, model, x): return model(x).square().mean()
    def optimizer(self, model): return torch.optim.SGD(model.parameters(), 0.1)
    def evaluate(self, model, node): return {"loss": 1.0}
    def train_batches(self, node):
        from sklearn.preprocessing import StandardScaler
        rows = torch.randn(100, 1) + 9 * int(node.labels["index"])
        return [torch.tensor(StandardScaler().fit_transform(rows)).float()]

assert "sklearn" not in sys.modules
settings = TrialSettings(task="__main__:Late", directory=pathlib.Path())
print(probe_task(settings, TrialData(num_vehicles=2)).findings)
assert "__getattribute__" not in vars(sys.modules["sklearn.base"].TransformerMixin)
"""


@pytest.mark.soak
def test_a_task_may_import_the_library_when_it_loads_its_data():
    done = subprocess.run([sys.executable, "-c", LATE], capture_output=True, text=True, check=False)
    assert (done.returncode, "fits StandardScaler" in done.stdout) == (0, True), done.stderr
