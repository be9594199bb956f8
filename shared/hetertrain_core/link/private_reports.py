"""A private job's reports on the wire."""

from collections.abc import Iterator

from hetertrain_core.base.errors import FrameError
from hetertrain_core.identity.signing import Check, check_signature
from hetertrain_core.protocol.frames import unpack_as
from hetertrain_core.protocol.private import MaskedReport, ReportBundle
from hetertrain_core.protocol.transfer import content_digest


def report_head(node: str, seq: int, base_version: int, report: bytes) -> MaskedReport:
    """Return what a vehicle signs of an encoded report: all but the payload."""
    return MaskedReport(
        node=node, seq=seq, base_version=base_version, digest=content_digest(report)
    )


def read_report(frame: bytes | memoryview, job: str, check: Check | None) -> MaskedReport:
    """Read a report's frame, and verify that the vehicle which it names has signed it.

    Raises:
        FrameError: it is damaged, altered, or not that vehicle's.
    """
    report = unpack_as(MaskedReport, frame)
    check_signature(report, job, "", check)
    if content_digest(report.payload) != report.digest:
        raise FrameError("signature", f"the report of {report.node} was altered")
    return report


def frames_in(bundle: ReportBundle) -> Iterator[bytes]:
    """Yield the frames of a bundle; where its sizes are wrong, some are damaged."""
    start = 0
    for size in bundle.sizes:
        yield bytes(bundle.payload[start : start + size])
        start += size
