"""An aggregator that takes updates directly and through gateways."""

import json
from dataclasses import replace
from itertools import count

from hetertrain_core import codec
from hetertrain_core.aggregation.relay import bundle_of, sums_of
from hetertrain_core.aggregation.update import Partial
from hetertrain_core.learning.policy import SYNC_PRESETS
from hetertrain_core.protocol.events import Tick
from hetertrain_core.protocol.frames import pack
from tests.support.builders import SIZE, make_aggregator, seen


class Cloud:
    """An aggregator that cuts only when it is told to."""

    def __init__(self, form):
        self.form, self.numbers, self.now = form, count(1), 0.0
        self.policy = replace(SYNC_PRESETS["sap"], sync_seconds=None, max_lag=3)
        self.machine, self.journal, self.statistics = make_aggregator(self.policy), [], {}
        self.copied = []
        self.handle(seen("crowd", 1000))

    def handle(self, event):
        ready = self.machine.handle(event, self.now)
        self.journal += ready.persist
        self.copied += [work.node for work in ready.copied]
        self.statistics |= self.machine.statistics
        return ready

    def send(self, via, *updates):
        if via == "direct":
            return self.handle(*updates).verdict
        head, partial = (via, next(self.numbers), None), Partial()
        if self.form == "bundle":
            return self.handle(bundle_of(*head, [*map(pack, updates)], "", self.statistics)).verdict
        for each in updates:
            partial.add(each, codec.parse(each.payload, SIZE), self.statistics[each.base_version])
        saved_on = tuple((u.node, u.seq, u.saved_on) for u in updates if u.saved_on is not None)
        return self.handle(replace(sums_of(*head, partial), saved_on=saved_on)).verdict

    def merges(self, via, *updates):
        before = len(self.machine.open.contributions)
        self.send(via, *updates)
        return len(self.machine.open.contributions) - before

    def restart(self):
        """Cut, compare with a replay of the journal, and go on from a snapshot."""
        self.now += 1000
        assert self.handle(Tick()).new_version
        again = make_aggregator(self.policy)
        for record in self.journal:
            again.replay(record)
        assert again.checkpoint.digest() == self.machine.checkpoint.digest()
        snapshot = json.loads(json.dumps(self.machine.snapshot()))
        self.machine = replace(make_aggregator(self.policy), checkpoint=again.checkpoint)
        self.machine.optimizer.state = again.optimizer.state
        self.machine.restore(snapshot)
        self.handle(seen("crowd", 1000))
