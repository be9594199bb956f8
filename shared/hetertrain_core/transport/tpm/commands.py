"""Runs the programs that talk to the TPM, and explains their failures."""

import os
import re
import subprocess
from pathlib import Path

from hetertrain_core.base.errors import TpmError

COMMAND_SECONDS = 15.0
"""A discrete TPM needs about a second, but it may be busy with another program's command."""
DEVICE = "device:/dev/tpmrm0"
TCTI_VARIABLE = "TPM2OPENSSL_TCTI"
INSTALL = "install the packages openssl, tpm2-openssl and tpm2-tools"
ENROL_AGAIN = (
    "enroll again: stop the agent, and run hetertrain vehicle enroll --tpm with an enrolment token "
    "from hetertrain enrolment-token create --node NAME"
)
_FOREIGN_KEY = re.compile(r"Esys_Load\(.*0x000001df|FromTPMPublic.*0x0000018b")
"""The key was wrapped under another seed (TPM_RC_INTEGRITY), or its parent is gone (_HANDLE)."""
_OWNER_PASSWORD = re.compile(r"Esys_CreatePrimary\(.*0x000009(a2|8e)")
"""TPM_RC_BAD_AUTH or TPM_RC_AUTH_FAIL."""


def environment() -> dict[str, str]:
    """Return a child's variables, which name exactly one TPM.

    Left to themselves, the TPM's libraries would fall back to a simulator on a local port.
    """
    tcti = os.environ.get(TCTI_VARIABLE) or DEVICE
    # OpenSSL's commands drop the TPM's response code, so it is read from the libraries' log.
    log = {"TSS2_LOG": "all+error", "TSS2_LOGFILE": "stderr"}
    return os.environ | {TCTI_VARIABLE: tcti, "TPM2TOOLS_TCTI": tcti} | log


def run(*command: str | Path, given: bytes = b"") -> bytes:
    """Run a program with ``given`` as its input, and return its output.

    Raises:
        TpmError: it is not installed, failed, or did not end within ``COMMAND_SECONDS``.
    """
    try:
        done = subprocess.run(  # noqa: S603  # no shell, and the system's own programs
            command,
            input=given,
            capture_output=True,
            env=environment(),
            timeout=COMMAND_SECONDS,
            check=False,
        )
    except subprocess.TimeoutExpired:
        raise silent() from None
    except OSError as error:
        raise TpmError(f"{command[0]} cannot be started: {error.strerror}", INSTALL) from error
    if done.returncode:
        raise _explain(done.stderr.decode(errors="replace"))
    return done.stdout


def openssl(command: str, *arguments: str | Path, given: bytes = b"") -> bytes:
    """``run`` a command of OpenSSL with its tpm2 provider."""
    providers = ("-provider", "tpm2", "-provider", "default", "-propquery", "?provider=tpm2")
    return run("openssl", command, *providers, *arguments, given=given)


def silent() -> TpmError:
    """Return the error for a TPM that does not answer."""
    advice = "look for a program that keeps it busy, and for its driver's errors in dmesg"
    return TpmError(f"the TPM did not answer within {COMMAND_SECONDS:g} s", advice)


def _explain(output: str) -> TpmError:
    if _FOREIGN_KEY.search(output):
        reason = "the key does not belong to this TPM: it was cleared, or the key was copied here"
        return TpmError(reason, ENROL_AGAIN, is_key_lost=True)
    if "TCTI" in output:
        tcti = environment()[TCTI_VARIABLE]
        advice = (
            "check that the device exists and that this user is in its group, usually tss; under "
            "systemd, install the drop-in 10-tpm.conf"
        )
        return TpmError(f"the TPM at {tcti} cannot be opened", advice)
    if "unable to load provider" in output:
        return TpmError("OpenSSL 3 with its tpm2 provider is missing", INSTALL)
    if _OWNER_PASSWORD.search(output):
        advice = "have its owner persist a storage key with noDA at 0x81000001, and enroll again"
        return TpmError("the TPM's owner hierarchy has a password", advice)
    lines = output.strip().splitlines() or ["no message"]
    said = next((line for line in reversed(lines) if "ErrorCode" in line), lines[-1])
    return TpmError(f"the TPM failed: {said[-200:]}", "look for its driver's errors in dmesg")
