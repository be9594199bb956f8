"""What the pieces of one agent share."""

from collections.abc import Callable

from hetertrain._data.live.table import SignalTable
from hetertrain_core.base.logging import get_logger
from hetertrain_core.link.held_orders import Numbered
from hetertrain_core.link.host import Host
from hetertrain_core.link.service import Mailbox
from hetertrain_core.releases.files.downloads import Downloads
from hetertrain_vehicle.driver.interface import Driver
from hetertrain_vehicle.releases.assignment import JobChoice
from hetertrain_vehicle.releases.package_files import PackageFiles
from hetertrain_vehicle.rules.budgets import BudgetLedger
from hetertrain_vehicle.rules.network_type import LinkType
from hetertrain_vehicle.rules.permission import Permissions
from hetertrain_vehicle.settings import VehicleSettings
from hetertrain_vehicle.trainer.process.trainer_supervisor import TrainerSource, TrainerSupervisor


class AgentContext:
    """The agent's thread owns it. Other threads may use ``mailbox`` and ``Permissions.hear``."""

    driver: Driver
    """Set when the agent starts, before ``Part.attach``."""

    def __init__(
        self,
        settings: VehicleSettings,
        trainers: TrainerSource,
        choice: JobChoice | None,
        host: Host,
        *,
        is_private: bool,
    ) -> None:
        """The arguments are those of ``Agent``. The caller owns the state folder."""
        self.settings, self.host, self.is_private = settings, host, is_private
        self.choice = choice
        """Of the jobs that the control plane names; None: the settings name one."""
        self.owner_settings = settings if choice is None else choice.owner_settings
        """The settings without any job that the control plane names."""
        self.mailbox: Mailbox[object] = host.new_mailbox()
        self.log = get_logger(node=settings.node)
        self.trainer = TrainerSupervisor(trainers, self.mailbox.put, self.log, host.monotonic)
        self.table = SignalTable(settings.signals_seconds_max)
        self.permissions = Permissions(
            settings.train_when,
            settings.send_when,
            self.table,
            BudgetLedger(settings.directory, settings.limits, self.log),
            LinkType(clock=host.monotonic),
            install_when=settings.install_when,
            job_signals=settings.job_rule_signals if settings.is_pinned else ("*",),
        )
        bases = PackageFiles(settings.directory)
        self.downloads = Downloads(
            settings.directory / "files", self.log, own_files=lambda: bases.find().values()
        )

    def run_on_disk(
        self, do: Callable[[], None], then: Callable[[float], None] | None = None
    ) -> None:
        """Call ``do`` in the thread that writes files, and ``then`` in ours, with the time."""
        self.driver.store.write_file(do, self.host.monotonic(), then)

    def refuse_older(self, held: Numbered) -> None:
        """Answer an outdated order with the newer one that the vehicle holds."""
        self.driver.upstream.refuse_older(held)
