"""Fleet statistics between the control plane and a vehicle, whatever its job.

A ``Question`` comes to the vehicle's inbox, and is repeated until its ``Reply`` has arrived on the
vehicle's log topic. So a vehicle never retransmits, and needs no timer. A gateway with a broker of
its own relays both ways. The records in these messages are those of ``hetertrain.privacy``.
"""

from __future__ import annotations

from typing import Annotated

from pydantic import Field

from hetertrain.core.frames import Message, message
from hetertrain.core.messages import Certificate, Digest, Name, Signature, Text

EVALUATION_REPEAT_SECONDS = 3600.0
"""An open evaluation is repeated so often at least, and a vehicle forgets one that is not."""


@message(70)
class Question(Message):
    """Asks a vehicle about a table or a model; the control plane signs it."""

    node: Name
    name: Name
    definition: Annotated[bytes, Field(max_length=32768)]
    plan: Annotated[bytes, Field(max_length=2048)]
    """As the key holder has signed it."""
    signature: Signature = b""
    certificate: Certificate = b""


@message(71)
class Reply(Message):
    """A vehicle's report, or why it makes none. Neither shows anything of its data."""

    node: Name
    name: Name
    """The question's."""
    report: Annotated[bytes, Field(max_length=8192)] = b""
    refusal: Text = ""
    signature: Signature = b""
    certificate: Certificate = b""


@message(72)
class ReplyTaken(Message):
    """The control plane needs a report no more, so the vehicle may delete its copy."""

    node: Name
    plan: Digest
