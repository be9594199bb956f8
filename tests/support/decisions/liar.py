"""A car that sends whatever the wire accepts, as often as it likes."""

import random
from contextlib import suppress
from dataclasses import fields, replace
from math import inf, nan

from hetertrain_core.base.errors import FrameError
from hetertrain_core.protocol.frames import pack, unpack

NAME, *HONEST = CARS = [f"car-{index:02}" for index in range(100)]
"""The liar's name sorts first, so it wins wherever the first report is taken."""
COUNTS = (0, 1, 2, 8, 400, 10_000, (1 << 31) - 1, 1 << 40, (1 << 61) - 1)
NUMBERS = (0.0, 1e-9, 0.5, 1.0, 3.0, -1.0, 15.0, -10.0, 1e9, -1e9, 1e38, 1e308, inf, nan)


class Liar(random.Random):
    """Draws the lies of one seed."""

    def pick(self, *values):
        return self.choice(values)

    def count(self):
        return self.choice(COUNTS)

    def number(self):
        return self.pick(self.choice(NUMBERS), self.gauss(0, 1) * 10 ** self.uniform(-1, 2))

    def repeats(self, most):
        return range(self.pick(0, 1, 5, most, most))

    def anything(self):
        plain = None, True, False, "", self.randbytes(self.randrange(64))
        return self.pick(self.choice(plain), self.count(), self.number(), (self.count(),) * 2)

    def distort(self, message, **telling):
        """Give most of the ``telling`` fields their values, and a few others any value, as far as
        a receiver accepts the frame. The broker keeps a node to its own name.
        """
        names = [each.name for each in fields(message) if each.init]
        names = [name for name in names if name not in ("node", "payload")]
        changes = {name: self.anything() for name in self.sample(names, len(names) // 5)}
        changes |= {name: value for name, value in telling.items() if self.random() < 0.8}
        for name, value in changes.items():
            with suppress(FrameError):
                message = unpack(pack(replace(message, **{name: value})))
        return message
