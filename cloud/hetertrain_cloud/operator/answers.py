"""Turns a malformed answer of the control plane into a typed error."""

from collections.abc import Iterator
from contextlib import contextmanager

from hetertrain_core.base.errors import ControlError, HetertrainError


@contextmanager
def reading_answers() -> Iterator[None]:
    """Wrap code that reads the API's answers, in which any field may be missing or of another type.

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


@reading_answers()
def required[T](value: T | None) -> T:
    """Return an optional field that the answer's state calls for, such as a shadow's comparison.

    Raises:
        ControlError: ``answer_invalid``, if it is None.
    """
    if value is None:
        raise ValueError("it lacks a field that its state requires")
    return value
