"""A secured job that suspends outliers, and whose evaluation gets its reports by hand."""

from dataclasses import replace

from hetertrain_cloud.evaluation.job import EvaluationSetup
from hetertrain_cloud.schemas.options.job_options import JobOptions
from hetertrain_cloud.store.history import JobHistory
from hetertrain_core.evaluation.evaluation import Result
from hetertrain_core.evaluation.messages import EvaluationReport
from hetertrain_core.evaluation.outliers import AGREEMENT
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.frames import pack
from hetertrain_core.transport import mqtt
from tests.support.builders import make_state, make_update
from tests.support.cloud.jobs.job_driver import LAYOUT, start

OPTIONS = {"evaluate_on_nodes": True, "stop_when": "mae < 0.5", "outliers": "suspend"}


class ReportedJob:
    def __init__(self, folder, metric="mae"):
        self.metric, self.options = metric, dict(OPTIONS)
        self.folder, self.now, self.history = folder, 0.0, JobHistory(folder)
        self.start()

    def start(self):
        setup = EvaluationSetup(JobOptions(**self.options))
        self.driver = start(self.folder, check=lambda *_: True, evaluation=setup)
        self.driver.start(self.now)
        self.on_nodes = self.driver.evaluation.on_nodes
        self.rounds, self.refused = self.on_nodes.rounds, self.driver.cell.refused

    def restart(self):
        self.driver.close(self.now)
        self.start()

    def settle(self):
        for _ in range(4):
            self.now += 10
            self.driver.tick(self.now)

    def next_round(self):
        version, run_id = self.driver.machine.checkpoint.version, self.driver.machine.gate.run_id
        update = make_update("trainer", version, base_version=version)
        self.driver._take_cell(replace(update, layout=LAYOUT.digest, run_id=run_id), self.now)
        self.settle()
        self.on_nodes._open(self.now)
        self.settle()
        assert self.rounds.challenger == version + 1

    def beat(self, nodes, mae=0.1, agreement=0.9, **said):
        for node in nodes:
            metrics = {"mae": mae, AGREEMENT: agreement}
            state = make_state(node, metrics=metrics, measured=self.rounds.challenger, **said)
            topic = topics.state(node, "fleet", "cloud")
            self.driver.take(mqtt.Received(topic, pack(state)), self.now)
            self.on_nodes.tick(self.now)
        self.settle()

    def report(self, nodes, via=None, factor=1.0, agreement=0.9, **changes):
        """Report an error that grows with the version."""
        for node in nodes:
            for each in [entry.candidate for entry in self.rounds.on_offer]:
                metrics = {self.metric: factor * each.version, AGREEMENT: agreement}
                said = {"version": each.version, "request": each.request, "metrics": metrics}
                result = Result(node=node, **said | changes)
                frame = pack(EvaluationReport(node=via or node, results=(result,)))
                topic = topics.up("fleet", "cloud", "t2", via or node)
                self.driver.take(mqtt.Received(topic, frame), self.now)
        self.settle()

    def stored(self, version):
        return {each.node: each.metrics["mae"] for each in self.history.results(version)}
