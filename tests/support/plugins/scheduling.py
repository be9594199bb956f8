"""A pytest plugin that runs tests of real fleets beside tests that only compute.

A fleet trains for as long as its test lasts. Many fleets at once slow each other down, and so use
more CPU time, whereas a few leave cores idle. ``script/test`` lists the fleets first and the
simulations last, and every fourth worker takes its files from the end of that list.
"""

import pytest
from xdist.scheduler import LoadGroupScheduling


class FromBothEnds(LoadGroupScheduling):
    def _assign_work_unit(self, node):
        if int(node.gateway.id.removeprefix("gw")) % 4 == 0:
            self.workqueue.move_to_end(next(reversed(self.workqueue)), last=False)
        super()._assign_work_unit(node)


@pytest.hookimpl(tryfirst=True)
def pytest_xdist_make_scheduler(config, log):
    return FromBothEnds(config, log) if config.getoption("dist") == "loadgroup" else None
