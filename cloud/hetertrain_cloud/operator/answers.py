"""Turns a malformed answer of the control plane into a typed error."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from hetertrain.errors import ControlError, HetertrainError


@contextmanager
def reading_answers() -> Iterator[None]:
    """Wrap code that reads the API's JSON, in which any field may be missing or of another type.

    This verifies nothing. Whatever is signed or trusted needs a check of its own.

    Raises:
        ControlError: ``answer_invalid``.
    """
    try:
        yield
    except HetertrainError:
        raise
    except (ArithmeticError, AttributeError, LookupError, TypeError, ValueError) as error:
        raise ControlError(
            "answer_invalid",
            f"cannot read the control plane's answer ({error!r:.200}). The request may have taken "
            "effect. Check that this command is as new as the cloud; --log-level debug shows more",
        ) from error
