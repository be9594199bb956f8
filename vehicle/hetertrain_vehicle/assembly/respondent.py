"""Joins a vehicle's ``Queries`` to its link, its answering process and its owner's rules."""

from hetertrain_core.link.uplink.received import DownloadCause
from hetertrain_core.link.uplink.uplink import Uplink
from hetertrain_core.transport import mqtt
from hetertrain_vehicle.assembly.context import AgentContext
from hetertrain_vehicle.link.link import VehicleLink
from hetertrain_vehicle.part import Frames, Part, WantedFile
from hetertrain_vehicle.queries.evaluations import QueryEvaluations
from hetertrain_vehicle.queries.queries import Answered, AnsweringProcess, Queries
from hetertrain_vehicle.recording.orders import RecordOrders
from hetertrain_vehicle.rules.permission import Permission


class Respondent(Part):
    """Answers the cloud's queries and private evaluations."""

    def __init__(self, context: AgentContext, link: VehicleLink, recording: RecordOrders) -> None:
        self._context, self._link, self._recording = context, link, recording
        self._process = AnsweringProcess(context.settings, context.mailbox.put)

    def attach(self, uplink: Uplink) -> None:
        """Verify and sign with the uplink's keys from now on."""
        context, keys = self._context, (uplink.sign, uplink.check)
        self._evaluations = QueryEvaluations(
            context.owner_settings, context.downloads, self._recording.is_in_first_days
        )
        self._queries = Queries(
            context.settings, self._process.start, keys, context.log, self._evaluations
        )

    @property
    def processor_seconds(self) -> float:
        """The fixed times of the evaluations, for each of their threads."""
        return self._context.settings.trainer_threads * self._queries.evaluated_seconds

    def handle(self, event: object, now: float) -> Frames | None:
        """Keep a query, a receipt for a reply, and the end of the answering process."""
        match event:
            case mqtt.Received(_, frame):
                return self._queries.take(frame, may_send=self._link.is_open)
            case Answered():
                self._link.publish(self._queries.finish(event))  # It need not wait for the disk.
                self._context.driver.read_balance(now)
                return ()
        return None

    def want_files(self) -> list[WantedFile]:
        """Return the models and packages of the evaluations that wait."""
        packages, cause = self._evaluations.packages, DownloadCause.EVALUATION
        return [WantedFile(file, cause, file in packages) for file in self._evaluations.lacks]

    def check(self, permission: Permission, now: float) -> Frames:
        """Begin a private evaluation that is ready, or end one that the owner's rules forbid."""
        may_evaluate = self._link.is_open and not permission.train
        if self._queries.is_evaluating and not may_evaluate:
            self._process.interrupt()
        return self._queries.poll(now, may_evaluate=may_evaluate)

    def stop(self) -> None:
        """End the answering process."""
        self._process.stop()
