"""The baselines' winners in ``tuning``. ``bench rivals --tune`` searches for them again."""

from __future__ import annotations

from hetertrain_bench.rivals.course import Setting
from hetertrain_bench.rivals.search import Found, edges
from hetertrain_bench.rivals.tuning import FLARE_LADDERS, LADDERS

_ADAM = Setting("FedAdam", {"learning_rate": 0.15, "tau": 1e-3, "beta_1": 0.7, "beta_2": 0.99})
_LEAN = Setting(
    "FedAvgM", {"learning_rate": 0.2, "server_momentum": 0.3, "server_learning_rate": 1.4}
)
_FEDBUFF = Setting("fedbuff", {"learning_rate": 0.2, "cut_fraction": 0.5, "server_rate": 1.0})
_FEDOPT = Setting("FedOptAdam", _ADAM.values).changed(bits_down=8, bits_up=8, by_steps=0)
SETTINGS = {
    "mixed": {
        "FedAvg": Setting("FedAvg", {"learning_rate": 0.3, "deadline_seconds": 15}),
        "FedAdam": _ADAM.changed(eta=0.07, deadline_seconds=8),
        "leanest": _LEAN.changed(deadline_seconds=90),
        "fedbuff": _FEDBUFF.changed(pace_steps=40),
        "flare": _FEDOPT.changed(eta=0.02, tau=1e-4, server_decay=1.0, deadline_seconds=1),
    },
    "far": {
        "FedAvg": Setting("FedAvg", {"learning_rate": 0.3, "deadline_seconds": 12}),
        "FedAdam": _ADAM.changed(eta=0.07, deadline_seconds=7),
        "fedbuff": _FEDBUFF.changed(pace_steps=20),
    },
    "equal": {
        "FedAvg": Setting("FedAvg", {"learning_rate": 0.2, "round_steps": 8}),
        "FedAdam": _ADAM.changed(eta=0.05, round_steps=12),
        "leanest": _LEAN.changed(round_steps=3000),
        "fedbuff": _FEDBUFF.changed(pace_steps=10),
    },
}
"""By fleet and side."""


def found(fleet: str, side: str) -> Found:
    """Return a stored setting as the winner of a search that had no trials."""
    setting = SETTINGS[fleet][side]
    return Found(setting, (), 0, edges(setting, FLARE_LADDERS if setting.is_flare else LADDERS))
