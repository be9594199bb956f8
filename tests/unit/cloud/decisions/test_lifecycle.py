"""The table of a release's phases."""

import pytest

from hetertrain_cloud.decisions.lifecycle import (
    ENDED,
    TRANSITIONS,
    UNDER_WAY,
    Phase,
    PhaseCause,
    after,
)


def test_each_phase_is_under_way_complete_superseded_or_ended():
    assert (
        sorted([*UNDER_WAY, Phase.COMPLETE, Phase.SUPERSEDED, *ENDED])
        == sorted(Phase)
        == sorted(TRANSITIONS)
    )


@pytest.mark.parametrize("phase", [*UNDER_WAY, Phase.COMPLETE])
def test_a_release_can_be_taken_back_until_it_has_ended(phase):
    assert after(phase, PhaseCause.TAKEN_BACK) is Phase.TAKEN_BACK


@pytest.mark.parametrize("phase", ENDED)
def test_an_ended_release_never_returns(phase):
    for cause in PhaseCause:
        with pytest.raises(AssertionError, match="illegal"):
            after(phase, cause)
