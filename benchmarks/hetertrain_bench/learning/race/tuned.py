"""The baselines' winners in ``tuning``. ``bench month --race --tune`` searches for them again."""

from hetertrain_bench.baselines.turns import FEDADAM, FEDAVG, FEDBUFF, BaselineSettings

TUNED: dict[tuple[int, str], dict[str, BaselineSettings]] = {
    (30, "adam"): {
        FEDBUFF: BaselineSettings(0.02, 0.002, 2, 4, 0.008),
        FEDADAM: BaselineSettings(0.04, 0.002, 4, 4, 0.008),
        FEDAVG: BaselineSettings(0.5, 0.002, 1, 4, 0),
    },
    (30, "sgd"): {
        FEDBUFF: BaselineSettings(0.01, 0.04, 1, 4, 0.004),
        FEDADAM: BaselineSettings(0.01, 0.04, 1, 4, 0.004),
        FEDAVG: BaselineSettings(0.5, 0.04, 1, 4, 0),
    },
    (300, "adam"): {
        FEDBUFF: BaselineSettings(0.01, 0.002, 2, 4, 0.004),
        FEDADAM: BaselineSettings(0.01, 0.002, 2, 4, 0.004),
        FEDAVG: BaselineSettings(0.5, 0.002, 2, 2, 0),
    },
    (300, "sgd"): {
        FEDBUFF: BaselineSettings(0.01, 0.02, 2, 4, 0.004),
        FEDADAM: BaselineSettings(0.01, 0.02, 2, 4, 0.004),
        FEDAVG: BaselineSettings(1, 0.02, 2, 4, 0),
    },
    (3000, "adam"): {
        FEDBUFF: BaselineSettings(0.005, 0.002, 2, 4, 0.004),
        FEDADAM: BaselineSettings(0.02, 0.002, 4, 4, 0.004),
        FEDAVG: BaselineSettings(1, 0.002, 4, 4, 0),
    },
    (3000, "sgd"): {
        FEDBUFF: BaselineSettings(0.005, 0.04, 2, 8, 0.002),
        FEDADAM: BaselineSettings(0.02, 0.04, 8, 8, 0.002),
        FEDAVG: BaselineSettings(1, 0.04, 8, 2, 0),
    },
}
