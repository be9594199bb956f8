"""The page of Prometheus metrics. They exist only during a scrape, so it reads their source."""

from __future__ import annotations

import ast
import inspect
from collections.abc import Iterator
from dataclasses import dataclass

from hetertrain_cloud.control.alerts.catalogue import CATALOGUE
from hetertrain_cloud.control.operations import metrics
from hetertrain_tools.reference.markdown import code, codes, prose, sentence, table
from hetertrain_tools.reference.source import calls, texts

INTRODUCTION = """# Prometheus metrics

The control plane serves these at `GET /metrics`, to an API token with the scope `metrics:read`.
The label `job` names a training job, so scrape with `honor_labels: true`, as the example
[configuration](../../cloud/compose/prometheus.yml) does. There are
[alerting rules](../../cloud/compose/alerts.yml) to go with it."""


@dataclass(frozen=True, slots=True)
class Metric:
    """One metric family."""

    name: str
    kind: str
    labels: tuple[str, ...]
    help: str


def declared() -> Iterator[Metric]:
    """Yield the metrics: each is a call of a local function that adds a prefix and labels."""
    for scope in ast.parse(inspect.getsource(metrics)).body:
        for helper in getattr(scope, "body", ()):
            if not isinstance(helper, ast.FunctionDef):
                continue
            for kind, made in calls(helper, "Counter", "Gauge", "Histogram", "Summary"):
                (pattern,) = texts(made.args[0], helper)
                fixed = [
                    t for each in getattr(made.args[2], "elts", ()) for t in texts(each, helper)
                ]
                for _, call in calls(scope, helper.name):
                    name, text, *labels = (texts(each, scope)[0] for each in call.args)
                    yield Metric(
                        pattern.replace("NAME", name), kind.lower(), (*fixed, *labels), text
                    )


def page() -> Iterator[str]:
    """Yield the page's blocks."""
    yield INTRODUCTION
    yield table(
        ("Metric", "Type", "Labels", "Meaning"),
        ((code(m.name), m.kind, codes(m.labels), sentence(m.help)) for m in declared()),
    )
    yield "The values of `reason` are listed under [refused updates](errors.md#refused-updates)."
    yield "## Alert codes"
    yield (
        "The values of `code` in `hetertrain_alerts`. `hetertrain alerts` and the console show "
        "each active alert with its cause, advice and current severity."
    )
    yield table(
        ("Code", "About", "Usual severity", "Condition", "What to do"),
        (
            (
                code(name),
                each.kind,
                each.severity,
                prose(each.condition),
                prose(each.advice or "Depends on the cause."),
            )
            for name, each in sorted(CATALOGUE.items())
        ),
    )
