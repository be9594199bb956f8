"""How a request accepts refusals of a release, and the record of an accepted one."""

from typing import Annotated

from pydantic import AfterValidator, Field

from hetertrain_cloud.schemas.fields import Body
from hetertrain_core.base.acceptance import RELEASE_REFUSALS


def _known(codes: list[str]) -> list[str]:
    if not RELEASE_REFUSALS.keys() >= set(codes):
        raise ValueError(f"only these codes can be accepted: {', '.join(sorted(RELEASE_REFUSALS))}")
    return codes


AcceptedCodes = Annotated[
    list[str],
    Field(
        max_length=64,
        description="go ahead despite the refusals with these codes",
        examples=[["rule_reversed"]],
    ),
    AfterValidator(_known),
]


class Accepted(Body):
    """A refusal that applied to a release, and that somebody has accepted."""

    code: str
    text: str = Field(description="what was known")
    by: str
    at: str
