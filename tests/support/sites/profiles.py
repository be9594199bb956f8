"""Generated profiles of a site."""

import math

from hetertrain.site.plan import (
    Device,
    LayerSizes,
    Profile,
    RankLink,
    Weight,
)

MB = 10**6


def site(slowdowns, work=(1.0,) * 7, *, rate=math.inf, memory=math.inf, output=0, saved=0):
    """Each layer has a megabyte of weights; a third of its work is forward."""
    devices = tuple(
        Device(
            "cpu",
            memory,
            tuple(slowdown * each / 3 for each in work),
            tuple(slowdown * each * 2 / 3 for each in work),
            (RankLink(rate),) * len(slowdowns),
        )
        for slowdown in slowdowns
    )
    weights = tuple(Weight(MB, (index,)) for index in range(len(work)))
    return Profile((LayerSizes("Block", output, saved),) * len(work), weights, devices)
