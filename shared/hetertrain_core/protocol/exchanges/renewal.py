"""The messages in which a gateway carries the renewal of a vehicle that cannot reach the API.

Neither needs a signature of its own. The vehicle's key has signed the request, and the fleet CA has
signed both certificates of the answer.
"""

from typing import Annotated

from pydantic import Field

from hetertrain_core.protocol.frames import Message, message
from hetertrain_core.protocol.messages import Name, ShortText


@message(97)
class RenewalRequest(Message):
    """Asks for a new certificate. A vehicle repeats it until it has one."""

    node: Name
    request: Annotated[str, Field(max_length=2048)]
    """A certificate request in PEM, as for the API. It names the expiry of the vehicle's present
    certificate, and so yields at most one new certificate, however often it is replayed."""


@message(98)
class RenewalAnswer(Message):
    """The control plane's answer to a ``RenewalRequest``. A gateway passes on no refusal."""

    node: Name
    certificate: Annotated[str, Field(max_length=4096)] = ""
    """The vehicle's newest certificate in PEM, or empty for a refusal."""
    authority: Annotated[str, Field(max_length=8192)] = ""
    """The fleet CA's certificate in PEM, which may have been extended."""
    refusal: ShortText = ""
    """The API's problem code, such as ``node_refused``, or empty."""
