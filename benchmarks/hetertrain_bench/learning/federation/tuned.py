"""The winners of ``tuning``. ``bench federation --tune`` searches for them again, and a case that
is missing here is tuned before it runs.
"""

from hetertrain_bench.baselines.turns import FEDADAM, FEDAVG, BaselineSettings
from hetertrain_bench.learning.federation.tuning import FIRST_FEDAVG, Tuned

TUNED = {
    "images/30": Tuned(1, 3, 33, FEDADAM, BaselineSettings(0.01, 3, 1, 9, 0.004)),
    "images_batch_norm/30": Tuned(3, 1, 34, FEDADAM, BaselineSettings(0.01, 3, 3, 3, 0.004)),
    "engines/30": Tuned(10, 1, 16, FEDADAM, BaselineSettings(0.03, 0.3, 3, 3, 0.004)),
    "engines_batch_norm/30": Tuned(3, 3, 13, FEDAVG, BaselineSettings(30, 3, 9, 3)),
    "fuel/30": Tuned(1, 0.3, 39, FEDADAM, BaselineSettings(0.03, 0.3, 3, 3, 0.004)),
    "streets/30": Tuned(3, 0.3, 29, FEDADAM, BaselineSettings(0.03, 0.9, 1, 3, 0.004)),
}
# No side of these cases was searched, because that takes long.
TUNED["images/300"] = TUNED["images/30"]
TUNED["resnet18/30"] = Tuned(1, 1, 30, FEDAVG, FIRST_FEDAVG)
