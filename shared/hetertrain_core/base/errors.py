"""Every deliberate error, each with a stable code for logs, metrics, exit codes and API.

A message says what was expected, what was found and what to do.
"""

import sys
from typing import Any, ClassVar, Self


def shell_word(text: str) -> str:
    """Quote one argument of a suggested command. Windows' cmd.exe knows only double quotes."""
    import shlex

    quoted = shlex.quote(text)
    return f'"{text}"' if sys.platform == "win32" and quoted != text else quoted


def install_advice(extra: str) -> str:
    """Say how to install an extra without harming a GPU runtime in this environment."""
    from importlib.metadata import distributions

    from hetertrain_core.base.builds import builds_of

    names = ("torch", *builds_of("onnxruntime")[1:])
    found = {name: each.version or "" for name in names for each in distributions(name=name)}
    command = _pip_advice(extra)
    runtimes = " and ".join(name for name, version in found.items() if "+cpu" not in version)
    if runtimes and extra in ("cloud", "lab", "EXTRA"):  # The last stands for any part's extra.
        return f"to keep your build of {runtimes}, activate a new virtual environment and {command}"
    return command


def _pip_advice(extra: str) -> str:
    """Say how to install an extra from where this copy came: the project is on no package index."""
    import json
    from importlib.metadata import PackageNotFoundError, distribution
    from urllib.parse import unquote

    try:  # Installers record the origin (PEP 610).
        origin = json.loads(distribution("hetertrain").read_text("direct_url.json") or "{}")
    except PackageNotFoundError, ValueError:
        origin = {}
    url, vcs = origin.get("url", ""), origin.get("vcs_info")
    if vcs is not None:
        url = url.replace("file:///", "file://localhost/")  # An older pip needs a host here.
        url = f"{vcs['vcs']}+{url}@{vcs['commit_id']}"
    if url and "dir_info" not in origin:
        return f"run pip install {shell_word(f'hetertrain[{extra}] @ {url}')}"
    where = f" ({unquote(url.removeprefix('file://'))})" if url else ""
    wanted = "-c constraints.txt " + shell_word(f".[{extra}]")
    return f"run pip install {wanted} in the Heter-Train checkout{where}"


class HetertrainError(Exception):
    """Base class of all errors that Heter-Train raises deliberately."""

    code: ClassVar[str] = "error"
    """The error's stable identifier for programs and logs, such as ``"task_invalid"``."""
    exit_code: ClassVar[int] = 1
    """The exit code of a command that fails with this error."""
    _data_free_text = ""

    def data_free(self, text: str = "") -> Self:
        """Declare that the message quotes none of a node's data, and return this error.

        A vehicle then reports the message even if its owner has not set ``share_log``.

        Args:
            text: what to report instead, if the message itself may quote data.
        """
        self._data_free_text = text or str(self)
        return self


class SettingsError(HetertrainError):
    """A setting or a function's argument is missing or invalid.

    For a setting, the message names the flag, the environment variable and the key in the file.
    """

    code = "settings_invalid"
    exit_code = 2


class TableError(SettingsError):
    """A table is unreadable or ambiguous; the message names the file, and the line or column."""

    code = "table_invalid"
    is_ambiguous = False
    """Whether the file is sound, and an argument must say how to read it."""

    def ambiguous(self) -> Self:
        """Declare that the message names the argument that settles the file, and return this error.

        If a reader of a folder skips the file for this error, the dry run and ``try`` fail.
        """
        self.is_ambiguous = True
        return self


class ColumnError(TableError, KeyError):
    """A table has no column of the requested name."""

    __str__ = Exception.__str__  # KeyError would quote the message.


class LogError(TableError):
    """A log or a camera frame is damaged, ambiguous or too large. Readers of folders skip it."""

    code = "log_invalid"


class SignalError(SettingsError):
    """A signal's name is unknown or matches several signals, or its units are incompatible."""

    code = "signal_unknown"


class PlatformError(SettingsError):
    """A command, function or setting is not available on this operating system."""

    code = "platform_unsupported"


class TaskError(HetertrainError):
    """The user's task cannot be loaded, or violates the task interface."""

    code = "task_invalid"
    exit_code = 3


class FindingsError(TaskError):
    """The dry run or a trial has proven that a task is wrong; the message has the remedies.

    If ``try_task`` raises it, ``result`` is the ``TrialResult`` with all that was measured.
    """

    code = "task_refused"
    result: Any = None


class PrivateFileError(TaskError):
    """A package or a release would give every vehicle a key, a token or a part's state."""

    code = "private_file"


class NoDataError(TaskError):
    """A node has too little data so far. If a task raises this, the vehicle tries again later."""

    code = "no_data"


class StrategyError(TaskError):
    """A job's strategy cannot be loaded, or one of its steps failed."""

    code = "strategy_invalid"


class LayoutError(HetertrainError):
    """Tensors' names, shapes or dtypes do not form a valid model, or differ from the job's."""

    code = "layout_mismatch"
    exit_code = 4


class PayloadError(HetertrainError):
    """An encoded update or model is malformed, truncated, oversized or hostile."""

    code = "payload_invalid"
    exit_code = 5


class NonFiniteError(PayloadError):
    """An encoded update or model contains NaN or infinity."""


class FrameError(HetertrainError):
    """A received message is corrupt, oversized, misdirected or of another protocol.

    ``reason`` is a short code for the cause.
    """

    code = "frame_invalid"
    exit_code = 6

    def __init__(self, reason: str, message: str) -> None:
        super().__init__(f"{reason}: {message}")
        self.reason = reason


class ProtocolError(FrameError):
    """A received message uses an older or a newer wire protocol.

    ``protocol`` names the sender's protocol, and ``is_newer`` says whether it is the newer one.
    """

    def __init__(self, protocol: str, *, is_newer: bool) -> None:
        self.protocol, self.is_newer = protocol, is_newer
        super().__init__("version", self.between("the sender", "the receiver"))

    def between(self, sender: str, receiver: str) -> str:
        """Return a message that says which side of the connection to upgrade.

        Args:
            sender: what to call the sending side.
            receiver: what to call the receiving side.
        """
        age, behind = ("a newer", receiver) if self.is_newer else ("an older", sender)
        return f"{sender} uses {age} protocol ({self.protocol}): upgrade {behind}"


class TransportError(HetertrainError):
    """A connection ended permanently, such as when another process took over its session."""

    code = "transport_failed"
    exit_code = 7


class LinkError(TransportError):
    """A connection to an MQTT broker failed.

    ``layer`` says where (dns, tcp, tls, websocket, mqtt or acl), ``reason`` says why, and
    ``advice`` says what to do. ``is_refusal`` is true if the broker rejects the credential.
    """

    def __init__(self, layer: str, reason: str, advice: str, *, is_refusal: bool = False) -> None:
        super().__init__(reason)
        self.layer, self.reason, self.advice, self.is_refusal = layer, reason, advice, is_refusal


class StoreError(HetertrainError):
    """A durable store (outbox, inbox, checkpoints) cannot be read or written."""

    code = "store_failed"
    exit_code = 8


class FormatError(StoreError):
    """Stored state has a newer or unknown format; it is left unchanged."""

    @classmethod
    def of(cls, what: object, found: str) -> FormatError:
        """Build the error for stored state that this software version cannot read.

        Args:
            what: the file, folder or database.
            found: a description of the format that was found.
        """
        return cls(
            f"{what} has {found} of a newer or unknown software version, and was left unchanged: "
            "upgrade hetertrain, or restore a backup that this version can read"
        )


class BackupError(StoreError):
    """A backup or a restore is refused; ``reason`` is a stable code for the cause."""

    code = "backup_refused"

    def __init__(self, reason: str, message: str) -> None:
        super().__init__(f"{reason}: {message}")
        self.reason = reason


class TrainError(HetertrainError):
    """A local training step failed, or weights, metrics or counts have invalid values."""

    code = "train_failed"
    exit_code = 9


class SiteError(TrainError):
    """A process (rank) of a multi-machine node has exited or does not respond.

    Let the script exit, so that torchrun restarts it.
    """

    code = "site_failed"


class DeviceError(HetertrainError):
    """Simulated vehicles have failed on a GPU, for a cause that the CPU may not have."""

    code = "device_failed"
    exit_code = 9


class CredentialError(HetertrainError):
    """A key, certificate, enrolment token or password is wrong, expired or revoked."""

    code = "credential_refused"
    exit_code = 10


class TpmError(CredentialError):
    """The TPM that holds a vehicle's key is missing, fails, or does not know the key.

    ``reason`` says why, and ``advice`` says what to do. ``is_key_lost`` is true if the TPM was
    cleared or is another one, so that the vehicle must enrol again.
    """

    code = "tpm_failed"

    def __init__(self, reason: str, advice: str = "", *, is_key_lost: bool = False) -> None:
        super().__init__(f"{reason}; {advice}" if advice else reason)
        self.reason, self.advice, self.is_key_lost = reason, advice, is_key_lost


class ControlError(HetertrainError):
    """The control plane refused a request, or cannot be reached.

    ``problem`` is the API's problem code, or one of the client's codes, such as
    ``control_unreachable``, ``answer_invalid`` or ``http_STATUS``. After a timeout it is
    ``approval_pending`` or ``job_not_ended``, and ``not_confirmed`` if a person has said no.
    """

    code = "control_refused"
    exit_code = 11

    def __init__(self, problem: str, message: str) -> None:
        super().__init__(f"{problem}: {message}")
        self.problem = problem


class AgentError(HetertrainError):
    """The agent process of a ``Session`` has exited, or the wait for a checkpoint timed out.

    ``agent_exit_code`` is the agent's exit code, or None while it runs. ``last_words`` is the end
    of the agent's log.
    """

    code = "agent_ended"
    exit_code = 12

    def __init__(
        self, message: str, agent_exit_code: int | None = None, last_words: str = ""
    ) -> None:
        super().__init__(message)
        self.agent_exit_code = agent_exit_code
        self.last_words = last_words


class PrivacyError(HetertrainError):
    """A private job's plan, report, batch or answer is refused.

    ``problem`` is a stable code for the cause, and ``detail`` explains it to people.
    """

    code = "privacy_refused"
    exit_code = 13

    def __init__(self, problem: str, message: str) -> None:
        super().__init__(f"{problem}: {message}")
        self.problem, self.detail = problem, message


class KeyHolderError(PrivacyError):
    """A key holder is unreachable, busy, or not the expected one. The request can be repeated."""

    code = "key_holder_unavailable"


class LedgerError(StoreError):
    """A ledger of spent privacy budget is damaged, missing or rolled back. It is never repaired."""

    code = "ledger_damaged"
