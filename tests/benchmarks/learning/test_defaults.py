"""The rule that the cloud chooses for a release without options, and how it decides."""

import pytest

from hetertrain_bench.learning.verdicts import defaults, sources
from hetertrain_cloud.control.db.origin import RecordedHeadline
from hetertrain_cloud.control.releases.create.defaults import Choices, Reported, Situation, choose
from hetertrain_cloud.decisions.default_rule import is_default_rule

DAY, SEED = 86_400.0, 4242
COUNTS = {"true_positives": 0.8, "false_positives": 0.2, "false_negatives": 0.2}


def chosen(metrics, headline=None, num=1000, days=1):
    reported = [Reported(metrics, num, days * DAY)] * 10
    headline = headline and RecordedHeadline(name=headline[0], direction=headline[1])
    known = Situation(inherited=Choices(), reported=reported, num_disclosing=10, headline=headline)
    return choose(Choices(), known)


@pytest.mark.parametrize(
    ("metrics", "headline", "rule"),
    [
        ({"speed": 50, "mse": 1, "mae": 1}, None, "mse <= 1.4"),
        ({"mse": 1, "mae": 1}, ("mae", "min"), "mae <= 1.4"),
        ({"mae": 1, "wobble": 1}, ("wobble", "min"), "wobble <= 1.4"),
        ({"r2": 0.9, "mae": 1}, ("r2", "max"), "mae <= 1.4"),
        ({"val/mae": 1}, None, "val/mae <= 1.4"),
        ({"accuracy": 0.9}, None, "accuracy >= 0.95556"),
        ({"accuracy": 90}, None, "accuracy >= 0.95556"),
        ({"accuracy": 0.99}, None, "accuracy >= 0.99596"),
        ({"accuracy": 1}, None, "accuracy >= 0.99996"),
        ({"miou": 0.3}, None, "miou >= 0.6"),
        ({"psnr": 30}, None, "psnr >= 0.96"),
        (COUNTS, None, "f1 >= 0.89996"),
        ({"recall": 0.1} | COUNTS, None, "f1 >= 0.89996"),
    ],
)
def test_the_rule_allows_the_same_rise_of_any_metrics_error(metrics, headline, rule):
    found = chosen(metrics, headline)
    assert found.watch == f"{rule} * current for 3h"
    assert is_default_rule(found.watch, found.reports)


@pytest.mark.parametrize(("num", "days", "reports"), [(900, 9, 20), (60, 30, 6), (4, 30, 3)])
def test_rare_reports_lower_the_number_that_a_verdict_needs(num, days, reports):
    assert chosen({"mae": 1}, num=num, days=days).reports == reports


def outcomes(setting, factor, releases):
    routes = sources.routes_of(sources.Source(sources.TRIPS, draws=1), SEED)
    return list(defaults.measure(routes, setting, factor, releases, 8, SEED))


@pytest.mark.parametrize("setting", ["pairs", "two broken sensors", "accuracy", "no pairs"])
def test_twice_the_error_is_rolled_back_before_most_cars_run_it(setting):
    small, large = outcomes(setting, 2.0, {12: 2, 300: 1})
    assert (small["rolled_back"], large["rolled_back"]) == (1, 1)
    assert large["exposed"] <= 0.15


@pytest.mark.parametrize("setting", defaults.SETTINGS)
def test_an_equally_good_model_completes(setting):
    (found,) = outcomes(setting, 1.0, {30: 2})
    assert (found["rolled_back"], found["undecided"]) == (0, 0)


@pytest.mark.parametrize(("factor", "rolled_back"), [(1.0, 0), (2.0, 1)])
def test_two_broken_sensors_among_six_reporting_cars_decide_nothing(factor, rolled_back):
    (found,) = outcomes("two broken, new depot", factor, {12: 3})
    assert (found["rolled_back"], found["undecided"]) == (rolled_back, 0)
