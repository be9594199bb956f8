"""The shell commands with which a node joins, for each way in which it can be installed."""

import shlex
from dataclasses import dataclass, field

from hetertrain_core.protocol.messages import GATEWAY_ROLE

USER, PROGRAM = "hetertrain", "/opt/hetertrain/bin/hetertrain"
"""As ``script/install-vehicle`` and the systemd units have them."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Joining:
    """What a node needs to join."""

    role: str
    url: str
    token: str = field(repr=False)
    node: str
    """Empty: each node takes its machine's name."""
    flags: tuple[str, ...]
    """A vehicle's fleet key, or a gateway's job."""

    def as_service(self) -> dict[str, str]:
        """Return the commands, by their captions, for a node that systemd runs."""
        unit = f"hetertrain-{self.role}"
        home = f"/var/lib/hetertrain-{self.role}"
        enrol = self._enrol(f"runuser -u {USER} -- {PROGRAM}", home)
        return {
            "Enrol it, as root": f"install -d -o {USER} -g {USER} -m 0700 {home} &&\n{enrol}",
            "Start it, as root in the checkout": (
                f"cp {self.role}/systemd/{unit}.service /etc/systemd/system/ &&\n"
                f"systemctl enable {unit} && systemctl restart {unit}"
            ),
        }

    def in_terminal(self) -> dict[str, str]:
        """Return the command, by its caption, that runs a node from a folder of its name."""
        return {"Enrol and start it": f"{self._enrol('hetertrain', self._name)} --start"}

    @property
    def _name(self) -> str:
        return shlex.quote(self.node) if self.node else '"$(hostname)"'

    def _enrol(self, program: str, directory: str) -> str:
        part = "gateway" if self.role == GATEWAY_ROLE else self.role
        # The token comes by standard input, because other users can read a command's arguments.
        return (
            f"echo {shlex.quote(self.token)} | {program} {part} enroll --token-file - "
            f"--url {shlex.quote(self.url)} --node {self._name} --directory {directory} "
            f"{shlex.join(self.flags)}"
        )
