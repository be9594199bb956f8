"""How ``try`` words the fleet's gap to the pooled model."""

from math import inf, nan

import pytest

from hetertrain_core.evaluation.evaluation import Headline
from hetertrain_lab.trial.gap import gap_percent, gap_text

MAE, LOSS = Headline("mae", "min"), Headline("loss", "min")
ACCURACY, REWARD = Headline("accuracy", "max"), Headline("reward", "max")
THAN = "than the pooled model's"


@pytest.mark.parametrize(
    ("headline", "fleet", "pooled", "percent", "text"),
    [
        (MAE, 0.21, 0.2, 5, f"is 5.0 % worse {THAN}"),
        (MAE, 0.15, 0.2, -25, f"is 25 % better {THAN}"),
        (MAE, 0.0, 0.2, -100, f"is 100 % better {THAN}"),
        (MAE, 1.0001, 1.0, 0.01, f"is less than 0.1 % worse {THAN}"),
        (MAE, 0.2, 0.2, 0, "equals the pooled model's"),
        (ACCURACY, 0.72, 0.8, 10, f"is 10 % worse {THAN}, and 40 % further from a perfect 1"),
        (ACCURACY, 76, 80, 5, f"is 5.0 % worse {THAN}, and 20 % further from a perfect 100"),
        (ACCURACY, 0.95, 1.0, 5, f"is 5.0 % worse {THAN}"),
        (ACCURACY, 0.84, 0.8, -5, f"is 5.0 % better {THAN}"),
        (REWARD, 0.4, 0.5, 20, f"is 20 % worse {THAN}"),
        (REWARD, -12.0, -10.0, 20, f"is 20 % worse {THAN}"),
        (LOSS, -12.0, -10.0, -20, f"is 20 % better {THAN}"),
        (MAE, 0.2, 0.0, None, f"is 0.200 worse {THAN}"),
        (MAE, 0.0, 0.0, None, "equals the pooled model's"),
        (MAE, 0.2, 5e-324, None, f"is 0.200 worse {THAN}"),
        (REWARD, -1.0, 2.0, None, f"is 3.000 worse {THAN}"),
        (MAE, nan, 0.2, None, "cannot be compared with the pooled model's: nan against 0.2"),
        (MAE, 0.2, inf, None, "cannot be compared with the pooled model's: 0.2 against inf"),
    ],
)
def test_the_gap_is_a_percentage_wherever_one_has_a_meaning(headline, fleet, pooled, percent, text):
    assert gap_percent(headline, fleet, pooled) == (percent and pytest.approx(percent))
    assert gap_text(headline, fleet, pooled) == f"The fleet's {headline.name} {text}."
