"""The fleet of ``bench edge`` gives each way the same chance to learn."""

from hetertrain.core.recipe import RECIPE
from hetertrain.task import Node
from hetertrain_lab.bench.scale.edge import NUM_VEHICLES, _paired


def shares(indices):
    labels = ({"index": str(index), "of": str(NUM_VEHICLES)} for index in indices)
    return {_paired(Node(id="car", labels=each, seed=1)).labels["index"] for each in labels}


def test_a_cohort_of_neighbours_holds_no_images_twice():
    cohort = RECIPE.schedule.cohort_nodes

    assert len(shares(range(cohort))) == cohort
    assert len(shares(range(NUM_VEHICLES))) == NUM_VEHICLES // 2
