"""One cell's schedule, without links or models."""

from dataclasses import replace

from hetertrain_core.aggregation.pacing.turns import Turns
from hetertrain_core.learning.recipe import RECIPE
from hetertrain_core.protocol.messages import Mode, Need
from tests.support.builders import make_state


class Cell:
    """A schedule whose nodes obey at once."""

    def __init__(self, parked=0, steps=RECIPE.schedule.turn_steps):
        self.turns, self.now, self.states, self.told = Turns(steps), 0.0, {}, {}
        self.turns.worked((f"parked-{i}" for i in range(parked)), -1.0)

    def say(self, node, **said):
        state = self.states.get(node) or make_state(node, invitation=0, need=Need.LEARNING)
        self.states[node] = replace(state, **said)
        self.turns.on_heartbeat(self.states[node], self.now)
        self.wait(0)
        return self.mode(node)

    def wait(self, seconds):
        self.now += seconds
        for node, told in list(self.turns.due(self.now)):
            self.told[node] = told
            self.states[node] = replace(self.states[node], invitation=told.number, mode=told.mode)
            self.turns.on_heartbeat(self.states[node], self.now)

    def leave(self, node):
        del self.states[node]
        self.turns.gone(node, self.now)

    def mode(self, node):
        return self.states[node].mode

    def training(self):
        return [node for node in self.states if self.mode(node) == Mode.CONTINUOUS]
