"""Forecasts the next hour's speeds on a road graph. Each gateway has its own sensors."""

import torch
from pydantic import BaseModel, Field
from torch import nn

from hetertrain import Task, read_columns, read_table
from hetertrain.errors import TaskError

PAST, FUTURE, INTERVAL_MINUTES, DAY_MINUTES = 12, 12, 5, 1440
TYPICAL_MPH, SCALE_MPH = 60.0, 12.0  # Round figures for a highway, not fleet statistics.
WIDTH, EMBEDDING, EMBEDDING_DROPOUT = 32, 4, 0.25
TRAINING_SHARE = 5 / 7


class Forecaster(nn.Module):
    """Passes messages twice, with and against the traffic. Only `sensors` has the graph's size."""

    def __init__(self, num_sensors):
        super().__init__()
        self.sensors = nn.Parameter(torch.zeros(num_sensors, EMBEDDING))
        self.encode = nn.Linear(PAST + 2 + EMBEDDING, WIDTH)
        self.hops = nn.ModuleList(nn.Linear(3 * WIDTH, WIDTH) for _ in range(2))
        self.decode = nn.Linear(WIDTH, FUTURE)

    def forward(self, speeds, minute, roads):
        """Turn (batch, sensors, PAST) into (batch, sensors, FUTURE), both in mph.

        `minute`, (batch,), is the time of the last reading. `roads`, (sensors, sensors), has the
        weight of the way from a row's sensor to a column's.
        """
        angle = minute[:, None, None] % DAY_MINUTES * (2 * torch.pi / DAY_MINUTES)
        sensors = self.sensors
        if self.training:  # A release has only zeros here, so the network must learn those too.
            draws = torch.rand(*speeds.shape[:2], 1, device=speeds.device)
            sensors = sensors * (draws >= EMBEDDING_DROPOUT)
        extra = (angle.sin(), angle.cos(), sensors)
        extra = [each.expand(*speeds.shape[:2], -1) for each in extra]
        state = self.encode(torch.cat(((speeds - TYPICAL_MPH) / SCALE_MPH, *extra), 2)).relu()
        ahead, behind = (r / r.sum(1, keepdim=True).clamp(min=1e-6) for r in (roads, roads.T))
        for hop in self.hops:
            state = state + hop(torch.cat((state, ahead @ state, behind @ state), 2)).relu()
        return speeds[..., -1:] + SCALE_MPH * self.decode(state)


class Area:
    """A gateway's data, as windows of PAST + FUTURE readings. The latest are held out."""

    def __init__(self, folder):
        rows = read_columns(folder / "speeds.csv")
        sensors = [name for name in rows.names if name != "minute"]
        length, split = PAST + FUTURE, round(TRAINING_SHARE * len(rows))
        if not sensors or split < length:
            raise TaskError(f"{folder / 'speeds.csv'} needs a sensor and three hours of readings")
        self.minutes = torch.from_numpy(rows.numbers("minute"))
        speeds = torch.from_numpy(rows.numbers(sensors, 0.0, dtype="float32"))
        # An empty cell or 0 is no reading: as an input, the reading before it stands in.
        latest = (torch.arange(len(rows))[:, None] * (speeds > 0)).cummax(0).values
        filled = speeds.gather(0, latest)
        self.past = filled.where(filled > 0, TYPICAL_MPH).unfold(0, PAST, 1)
        self.future = speeds[PAST:].unfold(0, FUTURE, 1)
        is_whole = (self.minutes.diff() == INTERVAL_MINUTES).unfold(0, length - 1, 1).all(1)
        starts = is_whole.nonzero()[:, 0]
        self.training, self.held_out = starts[starts + length <= split], starts[starts >= split]
        self.roads = torch.zeros(len(sensors), len(sensors))
        index = {name: i for i, name in enumerate(sensors)}
        for row in read_table(folder / "roads.csv"):
            if row["from"] in index and row["to"] in index:  # Others lead to another gateway.
                self.roads[index[row["from"]], index[row["to"]]] = row.number("weight")

    def batch(self, starts):
        minute = (self.minutes[starts + PAST - 1] % DAY_MINUTES).float()
        return self.past[starts], minute, self.roads, self.future[starts]


class Roads(Task):
    headline_metric, headline_direction = "mae", "min"
    local = ("sensors",)
    onnx_dynamic_axes = {"speeds": {1: "sensors"}, "roads": {0: "sensors", 1: "sensors"}}  # noqa: RUF012
    _area = None

    class Parameters(BaseModel):
        """What a job may set."""

        learning_rate: float = Field(0.003, gt=0, le=1)
        windows: int = Field(8, ge=1, description="in a batch, each with all sensors")

    def area(self, node):
        self._area = self._area or Area(node.data_directory)
        return self._area

    def model(self, node):
        # The cloud's one row of zeros broadcasts, so a release runs on any graph.
        return Forecaster(1 if node is None else len(self.area(node).roads))

    def inputs(self):
        return torch.full((2, 3, PAST), TYPICAL_MPH), torch.tensor([480.0, 1020.0]), torch.eye(3)

    def train_batches(self, node):
        area = self.area(node)
        return torch.utils.data.DataLoader(
            area.training.tolist(),
            self.parameters.windows,
            shuffle=True,
            collate_fn=lambda starts: area.batch(torch.tensor(starts)),
        )

    def examples(self, node):
        return len(self.area(node).training) * len(self.area(node).roads)

    def loss(self, model, batch):
        *inputs, future = batch
        return mean_error(model(*inputs), future) / SCALE_MPH

    def evaluate(self, model, node):
        *inputs, future = self.area(node).batch(self.area(node).held_out)
        if not (readings := int((future > 0).sum())):
            return {"examples": 0}
        with torch.no_grad():
            untrained = {"sensors": model.sensors.new_zeros(1, EMBEDDING)}
            released = torch.func.functional_call(model, untrained, tuple(inputs))
            return {
                "mae": mean_error(model(*inputs), future),
                "released_mae": mean_error(released, future),
                "last_value_mae": mean_error(inputs[0][..., -1:], future),
                "examples": readings,
            }

    def optimizer(self, model):
        return torch.optim.Adam(model.parameters(), self.parameters.learning_rate, fused=True)


def mean_error(forecast, future):
    is_read = future > 0
    return ((forecast - future).abs() * is_read).sum() / is_read.sum().clamp(min=1)
