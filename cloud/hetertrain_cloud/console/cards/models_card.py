"""The overview's card with the releases that vehicles run, and their quality in production."""

from hetertrain_cloud.client import routes
from hetertrain_cloud.console import words
from hetertrain_cloud.console.cards import production_card
from hetertrain_cloud.console.view import View, link_cell
from hetertrain_cloud.console.widgets.elements import Region, Tone, card, with_code
from hetertrain_cloud.console.widgets.list_screen import Columns, ListColumn, ListTable
from hetertrain_cloud.decisions.lifecycle import Phase
from hetertrain_cloud.schemas.releases import ModelsInUse, ReleaseInUse
from hetertrain_cloud.text import figure_text, release_text

Cell = dict[str, str]


def release_cell(release: ReleaseInUse) -> Cell:
    """Link to a release, and name its model and its state."""
    state = production_card.stage_text(release) or release_text.phase(release)
    note = f"model {release.model}, {state}"
    return link_cell("releases", release.name) | {"note": note}


def share_cell(release: ReleaseInUse, num_fleet: int) -> dict[str, object]:
    """Return the share of the fleet's vehicles that run a release."""
    share = release.vehicles / max(num_fleet, 1)
    note = f"{release.vehicles:,} of {words.many(num_fleet, 'vehicle')}"
    note += f"; {release.undisclosed:,} undisclosed" * bool(release.undisclosed)
    return {"share": share, "text": words.percent(share), "note": note}


def held_out_cell(release: ReleaseInUse) -> Cell:
    """Return a release's held-out value, and whose data it is of."""
    if (found := release.held_out) is None:
        return {"text": "none", "tone": "warning", "note": "released without metrics"}
    value, watched = figure_text.number(found.value), release.field.metric
    if watched not in ("", found.metric):
        note = f"it has {found.metric} {value}, which cannot be compared with {watched}"
        return {"text": f"no {watched}", "note": note}
    notes = [found.basis or figure_text.NOT_RECORDED]
    if found.poor_coverage:
        notes = [f"covers only {found.poor_coverage}"]
    notes += ["higher is better"] * (found.direction == "max")
    cell = {"text": f"{found.metric} {value}"}
    if found.is_before_export:
        cell["tone"] = "warning"
        notes.insert(0, f"{release_text.BEFORE_EXPORT}; a file is {release_text.UNVERIFIED}")
    return cell | {"note": "; ".join(notes)}


def production_cell(release: ReleaseInUse) -> Cell | None:
    """Return a release's production error, and how many of its vehicles report one."""
    field = release.field
    if release.state == Phase.SHADOW or field.state == "ended":
        return None
    num = field.vehicles + field.num_outliers
    # The two counts are taken at different moments.
    reporting = f"{num:,} of {max(num, release.vehicles):,} reporting"
    if not field.vehicles and release.reporting and not field.has_decayed:
        sent = f"reports from {release.reporting:,} of {words.many(release.vehicles, 'vehicle')}"
        return {"text": "no figure yet", "tone": "warning", "note": sent}
    if not field.vehicles and release.undisclosed and not release.vehicles:
        return {"text": "undisclosed", "tone": "warning", "note": "the owners share no results"}
    if not field.vehicles:
        text = "no recent reports" if field.has_decayed else "no reports yet"
        return {"text": text, "tone": "warning", "note": reporting}
    cell = production_card.cell(field)
    return cell | {"note": cell["note"] + f"; {reporting}" * (num < release.vehicles)}


def assessment(release: ReleaseInUse) -> tuple[str, Tone, str]:
    """Judge a release in a few words, with a tone and the evidence."""
    field = release.field
    if release.state == Phase.SHADOW:
        return "shadow", "busy", "its outputs are not used"
    if field.state == "ended":
        if release.state == Phase.TAKEN_BACK:
            return "rolled back, still in use", "bad", "no longer monitored"
        return "outdated", "warning", "replaced, and no longer monitored"
    if found := field.shortfall:
        where = f"on {found.vehicles:,} of {words.many(found.reporting, 'reporting vehicle')}"
        what = "not finite" if found.held_out is None else "far worse than held-out"
        return what, "bad", f"{found.metric} {where}".strip()
    if field.vehicles and field.value is None:
        return "not finite", "bad", "on at least half of the reporting vehicles"
    return _by_rule(release)


def _by_rule(release: ReleaseInUse) -> tuple[str, Tone, str]:
    field, rule = release.field, ""
    if field.limit is not None:
        broken = f", broken on {words.many(field.breaking, 'vehicle')}" * bool(field.breaking)
        rule = f"{field.metric} {field.sign} {figure_text.number(field.limit)}{broken}"
    if field.state == "decayed":
        return "degraded", "bad", rule
    if not field.vehicles:
        is_early = release.state == Phase.ROLLING_OUT and bool(release.vehicles)
        return "unknown", "warning", "a figure follows the canary period" * is_early
    if field.state == "uncertain":
        return "may be degraded", "warning", rule
    if field.state == "unknown" or 2 * (field.vehicles + field.num_outliers) < release.vehicles:
        return "few reports", "warning", rule
    if field.num_outliers:
        return words.many(field.num_outliers, "outlier"), "warning", rule
    return ("meets its rule", "good", rule) if field.state == "holds" else ("no rule", "quiet", "")


def _assessment_cell(release: ReleaseInUse) -> Cell:
    return dict(zip(("text", "tone", "note"), assessment(release), strict=True))


def footnote(found: ModelsInUse) -> str:
    """Say what the table leaves out; empty if it is complete."""
    if not found.items:
        return "No vehicle runs a released model. To release one: `hetertrain release create JOB`"
    parts = []
    if num := found.vehicles - found.with_model:
        parts.append(
            f"No active model reported: {num:,} of {words.many(found.vehicles, 'vehicle')}."
        )
    if more := found.total - len(found.items):
        parts.append(f"Not listed: {words.many(more, 'more release')}.")
    return " ".join(parts)


class ModelsCard:
    """Shows a row for each release in use, so a rollout or a stale release adds a row."""

    def __init__(self, view: View) -> None:
        self._view, self._num_fleet = view, 0
        columns: Columns[ReleaseInUse] = (
            ListColumn("Release", release_cell, "link"),
            ListColumn("Share of the fleet", lambda each: share_cell(each, self._num_fleet), "bar"),
            ListColumn("Held-out", held_out_cell, "figure"),
            ListColumn("In production", production_cell, "figure"),
            ListColumn("Status", _assessment_cell, "pill"),
        )
        with card("Models in use", "card-flush models"):
            self._table = ListTable("Models in use", columns, key=lambda each: each.name)
            self._note = Region[str](lambda text: text and with_code("p", text, "card-foot muted"))

    async def refresh(self) -> None:
        """Read the releases again."""
        found = await self._view.api.send(routes.list_models_in_use())
        self._num_fleet = found.vehicles
        # A model that needs attention comes first, and its releases stay together.
        bad = {each.model for each in found.items if assessment(each)[1] == "bad"}
        self._table.show(sorted(found.items, key=lambda each: each.model not in bad))
        self._table.set_visibility(bool(found.items))
        self._note.show(footnote(found))
