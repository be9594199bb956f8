"""The list of an agent's parts. ``Part`` says what each call means."""

from hetertrain_core.protocol.messages import Assignment
from hetertrain_vehicle.assembly.assigned_job import AssignedJob
from hetertrain_vehicle.assembly.context import AgentContext
from hetertrain_vehicle.assembly.fetcher import Fetcher
from hetertrain_vehicle.assembly.respondent import Respondent
from hetertrain_vehicle.assembly.signal_feed import SignalFeed
from hetertrain_vehicle.link.link import VehicleLink
from hetertrain_vehicle.link.link_renewal import LinkRenewal
from hetertrain_vehicle.part import Part, WantedFile
from hetertrain_vehicle.recording.orders import RecordOrders
from hetertrain_vehicle.releases.own_inventory import OwnInventory
from hetertrain_vehicle.releases.releases import Releases
from hetertrain_vehicle.releases.stored_assignment import StoredAssignment


class Parts:
    """An agent's parts. Three have names, because training depends on them."""

    def __init__(self, context: AgentContext, link: VehicleLink) -> None:
        """Build the parts, and open the source of signals.

        Raises:
            SettingsError: the settings of the source or of the certificate do not go together.
        """
        settings, choice, log = context.settings, context.choice, context.log
        self._context, self._link = context, link
        # A choice stores the assignment itself, and outlives this agent.
        self._assignment = choice or StoredAssignment(settings, log)
        takes_code = bool(choice and settings.fleet_key and not context.owner_settings.task)
        self.recording = RecordOrders(context.owner_settings, log, context.host)
        self.job = None if choice is None else AssignedJob(context, choice, self.recording)
        self.signals = SignalFeed(context)
        releases = Releases(settings, context.downloads, context.run_on_disk, log)
        # A waiting release must not need the broker. The other parts have stored their own orders.
        if self._assignment.is_held:
            releases.on_order(self._assignment.order, context.run_on_disk)
        parts = (
            self.job,  # The task's code is fetched first.
            LinkRenewal(settings.renewer(is_early=settings.depot is not None), log),
            self.recording,  # The releases' signal check also watches the recorded signals.
            releases,
            OwnInventory(settings.node, is_shared=takes_code and not context.is_private),
            self.signals,
            Respondent(context, link, self.recording),
            Fetcher(context, link, self._want_files, self.job),
        )
        self.all: list[Part] = [part for part in parts if part is not None]
        """They are called in this order, and stopped in the reverse one."""
        self.signals.open(self.all)

    def handle(self, event: object, now: float) -> bool:
        """Give an event to each part until one keeps it; False: none has."""
        for part in self.all:
            if (frames := part.handle(event, now)) is not None:
                self._link.publish(frames)
                return True
        return False

    def on_order(self, order: Assignment) -> None:
        """Store a verified assignment and give it to each part, unless a newer one is stored."""
        run_on_disk = self._context.run_on_disk
        if not self._assignment.take(order, run_on_disk):
            self._context.refuse_older(self._assignment.order)
            return
        for part in self.all:
            part.on_order(order, run_on_disk)

    def _want_files(self) -> list[WantedFile]:
        return [file for part in self.all for file in part.want_files()]
