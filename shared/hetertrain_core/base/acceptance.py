"""Findings about a task, its data or a release.

A proven finding is an error, and stops the command unless ``--accept CODE`` names it. A suspicion
is a warning, and stops nothing.
"""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Any, Literal

RELEASE_REFUSALS = {
    "file_unmeasured": "A model file is not verified, and nothing has measured it.",
    "file_worse": "A model file is clearly worse than its model, on the same held-out data.",
    "version_untrained": "The best version has an initial model's weights, and was not named.",
    "version_worse": "The version is clearly worse than the release in use, on held-out data.",
    "group_worse": "It is clearly worse on the vehicles with some label.",
    "coverage_poor": "Too many vehicles have failed or declined the job.",
    "shadow_worse": "The shadow is worse than the active model, in the fleet or in a group.",
    "shadow_failing": "The shadow crashes or gives no finite results, in the fleet or in a group.",
    "rule_reversed": "A `--watch` or `--worst` rule passes a bad model and fails a good one.",
}
"""The refusals of a release that can be accepted, with the meaning of each code."""
TASK_REFUSALS = {
    "gradients_unused": "The steps apply no gradients to the model, or lose many of them.",
    "loss_broadcast": "The loss compares each output with every target.",
    "optimizer_invalid": "The task's `optimizer` does not return one optimiser.",
    "state_lost": "The task's `state_dict` or `load_state_dict` fails.",
    "count_unmerged": "An integer buffer counts what a float buffer sums up or averages.",
    "schedule_in_evaluate": "`evaluate` steps the learning rate's schedule.",
    "evaluation_ignores_model": "The headline metric does not come from the evaluated version.",
    "evaluation_remembers": "The headline metric depends on earlier evaluations.",
    "split_unstable": "Rows that a vehicle has trained on are held out later.",
    "frozen_differs": "`model(node)` builds other frozen tensors than `model(None)`.",
    "release_differs": "A release would not be the model that vehicles evaluate.",
    "export_failed": "The cloud could not export the model.",
    "data_ambiguous": "A reader skips a sound file until an argument says how to read it.",
    "file_unlisted": "The task names a file beside it that `PACKAGE_FILES` does not list.",
    "gpu_required": "The task fails without a GPU, and the job does not need `gpu == true`.",
    "encoder_differs": "In `try`, one code stands for different classes on different vehicles.",
    "file_worse": "In `try`, a file of the trained model is clearly worse than the model.",
    "model_shared": "In `try`, all simulated vehicles train the same model object.",
    "dry_run_failed": "In `try`, the task fails a stage or a check that `job create` requires.",
}
"""The errors of the dry run and of ``try``, with the meaning of each code."""
JOB_REFUSALS = {
    "noise_exceeds_weights": "A private job's noise would drown the weights of a pretrained model.",
}
"""The cloud's refusals of a job that can be accepted, with the meaning of each code."""


@dataclass(frozen=True, slots=True)
class Finding:
    """Something that is wrong, or that may be."""

    code: str
    """The kind of the finding, which ``--accept`` takes for an error."""
    text: str
    """What was found, with figures. A release's can be signed, so it names no vehicle."""
    remedy: str = ""
    """A sentence without its full stop. It is empty if the text includes the remedy."""
    severity: Literal["error", "warning"] = "error"
    """An error is proven, and a warning is a suspicion."""

    def __str__(self) -> str:
        return f"{self.text}. {self.remedy}" if self.remedy else self.text

    @property
    def is_error(self) -> bool:
        """Whether it is proven."""
        return self.severity == "error"

    def proven_if(self, condition: object) -> Finding:
        """Return it as an error, or as a warning.

        Args:
            condition: whether it is proven.
        """
        return replace(self, severity="error" if condition else "warning")


def suspicion(code: str, text: str, remedy: str = "") -> Finding:
    """Return a finding that is a warning."""
    return Finding(code, text, remedy, "warning")


def sort_out(
    findings: Iterable[Finding], accept: Collection[str]
) -> tuple[list[Finding], list[str]]:
    """Return the errors that stop a command, and its warnings, which include accepted errors."""
    errors, warnings = [], []
    for each in dict.fromkeys(findings):
        if each.is_error and each.code not in accept:
            errors.append(each)
        else:
            warnings.append(f"accepted {each.code}: " * each.is_error + str(each))
    return errors, warnings


def refusal_text(refusals: Sequence[Finding]) -> str:
    """Write the findings, their remedies, and how to accept them. The error has the first code."""
    first, *others = refusals
    lines = [str(first), *(f"{each.code}: {each}" for each in others)]
    lines = [line + "." * (not line.endswith(".")) for line in lines]
    flags = " ".join(dict.fromkeys(f"--accept {each.code}" for each in refusals))
    return "\n".join([*lines, f"To go ahead regardless, add {flags}"])


def accept_option(codes: Collection[str]) -> dict[str, Any]:
    """Return the keyword arguments that declare ``--accept`` for a command with these refusals."""
    return {
        "action": "append",
        "default": [],
        "choices": sorted(codes),
        "metavar": "CODE",
        "help": "go ahead despite the refusal with this error code; can be repeated",
    }
