"""A supervisor whose child processes are stand-ins."""

from multiprocessing import Pipe

from hetertrain_cloud.control.db.audit import Change
from hetertrain_cloud.control.db.tables import Job
from hetertrain_cloud.control.jobs import jobs
from hetertrain_cloud.control.settings import CloudSettings
from hetertrain_cloud.schemas.job_specification import JobSpecification
from hetertrain_cloud.server.supervisor import Supervisor
from hetertrain_core.identity.security import utc_now

TASK = "hetertrain_lab.driving:DrivingTask"


class Process:
    """Stands for a child process, which runs until it is ended."""

    pid, exitcode = 0, None

    def __init__(self, run):
        self.argument = run.args[1]
        self.pipe, self.report = Pipe()

    def fail(self, reason, code):
        self.report.send_bytes(reason.encode())
        self.exitcode = code

    def is_alive(self):
        return self.exitcode is None

    def terminate(self):
        self.exitcode = 0

    def kill(self):
        self.exitcode = -9

    def poll(self):
        return self.exitcode

    def wait(self, seconds): ...
    def close(self): ...


class Supervised:
    """A supervisor with one running job, and the aggregators that it has started."""

    def __init__(self, directory, monkeypatch, **options):
        self.settings = settings = CloudSettings(state_directory=directory)
        self.supervisor, self.started = Supervisor(settings), []
        monkeypatch.setattr("hetertrain_cloud.server.supervisor.Function", self._start)
        self.database = self.supervisor._database
        self.database.migrate()
        with self.database.begin() as transaction:
            change = Change(transaction, "operator", utc_now())
            wanted = JobSpecification(task=TASK, **options)
            jobs.create(change, jobs.NewJob(name="a", specification=wanted))
            jobs.order(change, "a", "start")
        self.poll()

    def _start(self, run):
        self.started.append(Process(run))
        return self.started[-1]

    def job(self):
        with self.database.read() as transaction:
            return transaction.get(Job, "a")

    def poll(self, moment=0.0):
        self.supervisor._poll_job(self.job(), moment)

    def order(self, action):
        with self.database.begin() as transaction:
            jobs.order(Change(transaction, "operator", utc_now()), "a", action)
        self.poll()

    def change(self, **options):
        with self.database.begin() as transaction:
            change = Change(transaction, "operator", utc_now())
            wanted = JobSpecification(task=TASK, **options)
            jobs.reconfigure(change, change.find(Job, "a"), wanted)
        self.poll()
