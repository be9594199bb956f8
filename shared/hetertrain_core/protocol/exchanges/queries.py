"""Fleet statistics between the control plane and a vehicle, whatever its job.

A ``Question`` comes to the vehicle's inbox, and is repeated until its ``Reply`` has arrived on the
vehicle's log topic. So a vehicle never retransmits, and needs no timer. A gateway with a broker of
its own relays both ways. The records in these messages are those of ``hetertrain_core.privacy``.
"""

from typing import Annotated

from pydantic import Field

from hetertrain_core.protocol.frames import Message, message
from hetertrain_core.protocol.messages import Certificate, Digest, Name, Signature, Text

EVALUATION_REPEAT_SECONDS = 3600.0
"""An open evaluation is repeated so often at least, and a vehicle forgets one that is not."""


@message(70)
class Question(Message):
    """Queries a vehicle about a table or a model, whatever its job; the control plane signs it.

    The vehicle stores its report, and sends the same ``Reply`` on the log topic whenever the query
    is repeated. It never makes a second report. An agent that ignores queries gets each a few times
    per connection, and counts as silent.
    """

    node: Name
    name: Name
    """The query's name."""
    definition: Annotated[bytes, Field(max_length=32768)]
    """What is asked. A vehicle refuses a definition that it does not know."""
    plan: Annotated[bytes, Field(max_length=2048)]
    """As the key holder has signed it."""
    signature: Signature = b""
    certificate: Certificate = b""


@message(71)
class Reply(Message):
    """A vehicle's report, or why it makes none. Neither shows anything of its data."""

    node: Name
    name: Name
    """The query's name."""
    report: Annotated[bytes, Field(max_length=8192)] = b""
    """The masked report, or empty."""
    refusal: Text = ""
    """Why there is no report. It must not depend on any data."""
    signature: Signature = b""
    certificate: Certificate = b""


@message(72)
class ReplyTaken(Message):
    """The control plane no longer needs a report, so the vehicle may delete its copy."""

    node: Name
    plan: Digest
    """Digest of the plan whose report is stored, or no longer needed."""
