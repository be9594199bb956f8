"""A query in words, for the command line, the plot and the console."""

import math
from decimal import Decimal
from typing import TYPE_CHECKING, Any

from hetertrain_cloud.text.description import State, Tone
from hetertrain_core.base.text import delta_text
from hetertrain_core.privacy.plan import BATCH_MIN

if TYPE_CHECKING:
    from hetertrain_cloud.decisions.private_estimates import ColumnFigures, ExpectedError, Figure
    from hetertrain_cloud.schemas.queries import QuestionListed, QuestionPreview


FIGURES = {"vehicles": "vehicles", "rows": "rows", "mean": "mean", "std": "standard deviation"}
UNFINISHED = ("planning", "open", "closing")
EPSILON_MAX = 100
SHARES_NOTE = "Each share has its own noise, and none is below zero, so they add up to {:.0f} %."
_TONES: dict[str, Tone] = {"done": "good", "failed": "bad", "cancelled": "quiet"}
SWAMPED = "noise exceeds signal"
ASSUMPTION = (
    "These are 95 % errors if all have the column, its mean is at a quarter of the range, and its "
    "standard deviation is a sixth of it."
)


def state(question: QuestionListed) -> State:
    """Return a query's state, with its problem."""
    return State(question.state, _TONES.get(question.state, "busy"), question.problem)


def epsilon(question: QuestionListed) -> str:
    """Write what a query costs each vehicle."""
    return f"{question.epsilon:.4g}" if question.epsilon else "no noise"


def rounded(value: float, error: float) -> str:
    """Write a value with two significant digits of its error."""
    decimals = 1 - math.floor(math.log10(error)) if error > 0 else 0
    return f"{round(value, decimals) + 0.0:,.{max(0, decimals)}f}"


def figures(column: ColumnFigures) -> dict[str, Figure]:
    """Return a column's figures by their keys in ``FIGURES``."""
    return dict(zip(FIGURES, (column.vehicles, column.rows, column.mean, column.std), strict=True))


def figure(column: ColumnFigures, name: str) -> tuple[str, str]:
    """Write one of ``FIGURES``, and its interval."""
    found = figures(column)[name]
    error = (found.high - found.low) / 2
    if name in ("vehicles", "rows"):
        error = max(error, 10)  # Whole numbers.
    value = "unknown" if found.value is None else rounded(found.value, error)
    return value, f"{rounded(found.low, error)} to {rounded(found.high, error)}"


def share(found: Figure) -> tuple[str, str]:
    """Write a bin's share, and its interval."""
    value = "unknown" if found.value is None else f"{100 * found.value:.1f} %"
    return value, f"{100 * found.low:.1f} to {100 * found.high:.1f}"


def span(start: float, end: float) -> str:
    """Write a range."""
    return f"{edge(start, end - start)} to {edge(end, end - start)}"


def edge(value: float, width: float) -> str:
    """Write the edge of a range of this width: exactly, unless its decimal does not end."""
    is_short = float(f"{value:.12g}") == value
    text = (
        f"{Decimal(repr(value + 0.0)):,f}" if is_short else rounded(value, min(width, 100) / 1000)
    )
    return text.rstrip("0").removesuffix(".") if "." in text else text


def warnings(question: QuestionPreview, column: ColumnFigures) -> list[str]:
    """Say what the reader of a column's figures must not overlook."""
    if column.mean.value is None:
        return [
            "The noise hides whether any vehicle has numbers in this column. Check the names of "
            "file and column, or ask more vehicles."
        ]
    found = []
    swamped = [FIGURES[name] for name, each in figures(column).items() if each.is_swamped]
    swamped += ["histogram"] if column.histogram[0].share.is_swamped else []
    if swamped:
        found.append(f"Noise dominates these, so do not rely on them: {', '.join(swamped)}.")
    if (column.rows.value or 0) > 0.8 * question.rows_cap * (column.vehicles.value or 0):
        found.append("Most vehicles seem to reach the cap on rows, so the fleet has more rows.")
    return found


def shares_note(column: ColumnFigures) -> str:
    """Explain why a histogram's shares do not add up to 100 %; empty if they do."""
    total = 100 * sum(each.share.value or 0 for each in column.histogram)
    return "" if column.mean.value is None or round(total) == 100 else SHARES_NOTE.format(total)


def against_noise(question: QuestionPreview) -> str:
    """Say what would make a query's figures less noisy."""
    remedies = ["ask more vehicles"]
    if len(question.columns) > 1:
        remedies.append("ask for fewer columns")
    if question.epsilon < EPSILON_MAX:
        remedies.append("raise ε")
    return ", or ".join(remedies)


def caveats(question: QuestionPreview) -> str:
    """Say what the figures of a result mean."""
    return (
        "Vehicles weigh equally, whatever their number of rows. Values are clamped to the bounds. "
        f"A vehicle counts as {question.rows_cap:,} rows at most. The 95 % intervals cover the "
        f"privacy noise, not the vehicles that did not answer. {few_vehicles(question)}"
    ).rstrip()


def few_vehicles(question: QuestionPreview) -> str:
    """Say what a small batch gives away; empty: it is not small."""
    if question.vehicles_min >= BATCH_MIN:
        return ""
    return (
        f"With as few as {question.vehicles_min} answers, only the noise hides a vehicle's "
        "data, and at a large ε it hides little."
    )


def cost(question: QuestionPreview) -> str:
    """Say what a question costs, and who is trusted."""
    spent = f"ε = {question.epsilon:.4g} (δ = {delta_text(question.delta)}) for each vehicle"
    if not question.epsilon:
        spent = "secure aggregation without noise"
    return f"{spent}; key holder: {question.key_holder}"


def audience(question: QuestionPreview) -> str:
    """Say whom a question is for."""
    text = f"{question.eligible:,} vehicles"
    if question.sampled < question.eligible:
        text = f"a random {question.sampled:,} of {text}"
    labels = ", ".join(f"{key}={value}" for key, value in question.labels.items())
    return f"{text} with {labels}" if labels else text


def progress(question: QuestionListed) -> str:
    """Say how many have replied."""
    refused = f", {question.refused:,} refused" if question.refused else ""
    return f"{question.answered:,} of {question.sampled:,} vehicles answered{refused}"


def expected(column: ExpectedError) -> dict[str, str]:
    """Write the errors to expect in a column, by figure."""
    errors = zip(FIGURES, (column.vehicles, column.rows, column.mean, column.std), strict=True)
    texts = {name: f"± {rounded(error, error)}" for name, error in errors}
    texts["share"] = f"± {100 * column.share:.1f} points"
    titles = FIGURES | {"share": "each bin"}
    return {titles[n]: SWAMPED if n in column.swamped else text for n, text in texts.items()}


def read_column(text: str) -> dict[str, Any]:
    """Read ``NAME=LOW:HIGH``.

    Raises:
        ValueError: it has another form.
    """
    name, _, bounds = text.rpartition("=")
    try:
        low, high = map(float, bounds.split(":"))
    except ValueError:
        low = high = math.nan
    if not name.strip() or not -math.inf < low < high < math.inf:
        raise ValueError(f"write NAME=LOW:HIGH with LOW below HIGH, as metres=0:2000, not {text!r}")
    return {"name": name.strip(), "low": low, "high": high}
