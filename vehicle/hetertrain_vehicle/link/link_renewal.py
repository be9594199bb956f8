"""Carries a vehicle's renewal over its link, while the ``Renewer`` cannot reach the API.

The vehicle may never be connected at the same time as its gateway's uplink. So it repeats its
request on each connection, and the gateway replies with the answer that it has stored meanwhile.
"""

from typing import TYPE_CHECKING

from hetertrain_core.base.errors import FrameError
from hetertrain_core.base.logging import Logger
from hetertrain_core.base.retry import retry_seconds
from hetertrain_core.link.uplink.uplink import Uplink
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.exchanges.renewal import RenewalAnswer, RenewalRequest
from hetertrain_core.protocol.frames import carries, pack, unpack_as
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.protocol.messages import NodeState
from hetertrain_core.transport import mqtt
from hetertrain_vehicle.part import Frames, Part
from hetertrain_vehicle.rules.permission import Permission

if TYPE_CHECKING:
    from hetertrain_core.identity.enrolment import Renewer

REPEAT_SECONDS_MIN, REPEAT_SECONDS_MAX = 5.0, 3600.0
"""The first repeats are quick, because a gateway may start later than its broker."""


class LinkRenewal(Part):
    """The agent's thread owns it. Signing, verifying and writing stay in the renewer's thread."""

    def __init__(self, renewer: Renewer | None, log: Logger) -> None:
        """Without a ``renewer``, the vehicle has no certificate to renew."""
        self._renewer, self._log = renewer, log
        self._is_connected = False
        self._sent, self._num_sent, self._repeats_at = "", 0, 0.0

    def attach(self, uplink: Uplink) -> None:
        """Start the renewer's thread."""
        self._uplink = uplink
        if self._renewer is not None:
            self._renewer.start()

    def stop(self) -> None:
        """End the renewer's thread."""
        if self._renewer is not None:
            self._renewer.stop()

    def handle(self, event: object, _now: float) -> Frames | None:
        """Keep a gateway's answer, and note whether the link is up."""
        match event:
            case mqtt.Connected() | mqtt.Disconnected():
                self._is_connected, self._sent = isinstance(event, mqtt.Connected), ""
            case mqtt.Received(_, frame) if carries(frame, RenewalAnswer):
                try:
                    answer = unpack_as(RenewalAnswer, frame)
                except FrameError as error:
                    self._log.warning("frame_refused", reason=error.reason, detail=str(error))
                else:
                    if self._renewer is not None and answer.certificate:
                        self._renewer.hear(answer.certificate, answer.authority)
                return ()
        return None

    def check(self, _permission: Permission, now: float) -> Frames:
        """Repeat the request in the cell that the vehicle is in now."""
        return self.request(self._uplink.state, now)

    def request(self, state: NodeState, now: float) -> Frames:
        """Return the request if it is due. A vehicle in the cloud's own cell uses only the API."""
        request = "" if self._renewer is None else self._renewer.relayed_request
        if not (request and self._is_connected) or state.cell == topics.CLOUD_CELL:
            return ()
        if request != self._sent:
            self._sent, self._num_sent = request, 0
        elif now < self._repeats_at:
            return ()
        self._num_sent += 1
        pause = retry_seconds(self._num_sent, REPEAT_SECONDS_MIN, REPEAT_SECONDS_MAX)
        self._repeats_at = now + pause
        frame = pack(RenewalRequest(node=state.node, request=request))
        return (Outgoing(topics.log(state.node), frame),)
