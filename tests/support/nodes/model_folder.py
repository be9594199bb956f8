"""A vehicle's folder of releases without an agent, for applications with a runner."""

import json
import math
from contextlib import ExitStack

from onnx import parser

import hetertrain
from hetertrain_vehicle.releases.model_slot import ModelSlot

SAME, DOUBLE, ROOT = (
    f"(float[n, 1] x) => (float[n, 1] y) {{ y = {each} }}"
    for each in ("Identity(x)", "Add(x, x)", "Sqrt(x)")
)


class Vehicle(ExitStack):
    def __init__(self, directory):
        super().__init__()
        self.folder, self.number = directory / "car" / "releases" / "fuel", 0

    def install(self, graph=SAME, link="current", watch="", **manifest):
        self.number += 1
        (path := self.folder / f"{self.number:064}").mkdir(parents=True)
        model = parser.parse_model(f'<ir_version: 8, opset_import: ["" : 17]> net {graph}')
        (path / "model.onnx").write_bytes(model.SerializeToString())
        manifest |= {"version": self.number, "watch": watch}
        (path / "manifest.json").write_text(json.dumps(manifest))
        ModelSlot(self.folder)._make_programs_files()
        ModelSlot(self.folder).choose(path.name, link)
        return path.name

    def runner(self, **options):
        return self.enter_context(hetertrain.runner("fuel", folder=self.folder.parent, **options))

    def once(self, inputs, truth, **options):
        with self.runner(**options) as model:
            prediction = model.predict(inputs, key="a")
            model.observe("a", truth)
        return prediction

    def lines(self, field="metrics"):
        lines = map(json.loads, (self.folder / "reports").read_text().splitlines())
        return [each[field] for each in lines if field in each]

    def errors(self, field="metrics"):
        """Return each report's mae, with None for a failure."""
        return [None if math.isnan(each["mae"]) else each["mae"] for each in self.lines(field)]

    def warned(self):
        return {each["event"]: each["reason"] for each in self.log}
