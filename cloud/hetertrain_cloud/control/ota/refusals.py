"""What is known against a new release or a promotion. Each of these refusals can be accepted."""

from __future__ import annotations

from hetertrain.acceptance import Refusal
from hetertrain.core.results.evaluation import Headline
from hetertrain_cloud.control.training.doubts import reversed_rule


def of_rules(headline: Headline | None, *, watch: str, worst: str | None) -> list[Refusal]:
    """Refuse the rules that ask for bad values."""
    found = reversed_rule("--watch", watch, headline), reversed_rule("--worst", worst, headline)
    return [each for each in found if each]
