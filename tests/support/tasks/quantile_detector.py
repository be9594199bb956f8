"""A task whose evaluation sends a quantile of its scores."""

from __future__ import annotations

from functools import partial

from hetertrain import metrics
from tests.support.tasks.line import INPUTS, Line


class Detector(Line):
    headline_metric = "rmse"

    def evaluate(self, model, _node):
        outputs = model(INPUTS)
        return {"rmse": metrics.rmse(outputs, INPUTS), "threshold": top(abs(outputs - INPUTS))}


top = partial(metrics.quantile, level=0.99)
