import pytest

from hetertrain_core.aggregation.pacing.turns import AWAITS_OTHERS
from hetertrain_core.protocol.events import waiting_for_updates
from hetertrain_core.releases.phrases import reworded
from hetertrain_core.releases.release import RECALLED


@pytest.mark.parametrize(
    ("sent", "shown"),
    [
        (
            "mae is 1.2, asked for is <= 1.1; 40.0% of the time",
            "mae is 1.2, and the rule requires <= 1.1; 40.0% of the canary period",
        ),
        (RECALLED, "the control plane rolled it back"),
        (waiting_for_updates(need=3, have=1).text, "updates, 1/3 received"),
        (AWAITS_OTHERS, "its next turn: the fleet is mostly offline, and other vehicles go first"),
        ("Vehicle.Speed < 1: it is 52", "Vehicle.Speed < 1: it is 52"),
    ],
)
def test_a_sentence_that_is_fixed_on_the_wire_is_shown_in_the_manuals_words(sent, shown):
    assert reworded(sent) == shown
