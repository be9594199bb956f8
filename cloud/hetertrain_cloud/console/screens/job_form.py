"""The form of a job, new or changed: by fields or as TOML."""

from collections.abc import Callable, Collection, Mapping
from typing import Any

from nicegui.element import Element

from hetertrain_cloud.client import routes
from hetertrain_cloud.client.parsing import as_sent
from hetertrain_cloud.console import words
from hetertrain_cloud.console.client import ProblemAnswer
from hetertrain_cloud.console.screens.jobs import is_training
from hetertrain_cloud.console.view import Screen, View, crumbs, to
from hetertrain_cloud.console.widgets.elements import (
    button,
    callout,
    card,
    facts,
    link,
    switch,
    tag,
    with_code,
)
from hetertrain_cloud.console.widgets.forms import Dialog, FormField, focus_faulty, unlisted
from hetertrain_cloud.console.widgets.specification import (
    BASICS,
    SECTIONS,
    JobFormFields,
    Option,
    Specification,
    basic_names,
    entries_of,
    form_of,
    line_of,
    merged,
    names_in,
    read_entries,
    read_toml,
    refusals,
    with_types,
    without_defaults,
    write_toml,
)
from hetertrain_cloud.schemas.jobs import JobShown
from hetertrain_cloud.schemas.options.option_kinds import Applies, Section
from hetertrain_cloud.text import job_text
from hetertrain_core.base.url_paths import url_path

KINDS = {
    "choice": "select",
    "switch": "checkbox",
    "table": "checkbox",
    "lines": "textarea",
    "pairs": "textarea",
}
STATE_PHRASES = {"completed": "has completed", "failed": "has failed", "silent": "does not respond"}
JOBS = 200
"""So many are offered to be copied. Any other has the action on its page."""
FORM, TOML = "Form", "TOML"
CODE = ("task", "package", "initial_model")
"""The options that name a job's code, and only work together."""
NOT_COPIED = ("generation", "new_run")
"""The options that are about one job's own history."""
ABOUT = {
    "record_invalid": "record",
    "task_fixed": "initial_model",
    "task_invalid": "task",
    "model_unfit": "task",
    "plan_bound": "task",
    "privacy_fixed": "privacy",
    "privacy_invalid": "privacy",
    "key_holder_unusable": "privacy.key_holder",
}
"""The option that a refusal's code is about."""


def errors_of(problem: ProblemAnswer, form: JobFormFields) -> dict[str, str]:
    """Return why the API refused, by option."""
    about = {ABOUT[problem.code]: problem.detail} if problem.code in ABOUT else {}
    return refusals(problem.errors, form.options) | about


def hint_of(option: Option, *, is_running: bool = False) -> str:
    """Say what an option does, its bounds, and for a running job, when a change takes effect."""
    lines = {"lines": "One per line.", "pairs": "One per line, KEY=VALUE."}
    since = option.declared.applies.text if is_running else ""
    only = "" if option.declared.jobs == "all" else f"Only for {option.declared.jobs} jobs."
    parts = (option.description, lines.get(option.kind, ""), option.bounds, only, since)
    return " ".join(part for part in parts if part)


class SpecificationForm:
    """A specification that is being written, in fields or as TOML."""

    def __init__(
        self,
        form: JobFormFields,
        specification: Specification,
        *,
        is_running: bool = False,
        is_new: bool = True,
    ) -> None:
        self._form, self._is_running, self._is_toml = form, is_running, False
        self._is_new = is_new
        self._source = specification
        """What the fields were last filled from."""
        self.template = specification
        """The options that the user's changes are made to."""
        self._fields: dict[str, FormField] = {}
        entries = entries_of(specification, form.options)
        self._folds: dict[Section, Element] = {}
        switch("Editor", (FORM, TOML), self._switch)
        with tag("div", "", "stack") as self._form_side:
            with section(*BASICS):
                self._section(basic_names(form.options), entries)
            with card("More options", "card-flush"):
                for part, (title, text) in SECTIONS.items():
                    with tag("details", "", "fold") as self._folds[part]:
                        tag("summary", title)
                        with tag("div", "", "section"):
                            tag("p", text, "note")
                            self._section(names_in(part, form.options), entries)
        self._unfold()
        with card() as self._toml_side:
            hint = "Unset options keep their defaults. 'hetertrain job create' takes the same file."
            self._text = FormField("Specification", kind="textarea", rows=16, hint=hint)
            with tag("details"):
                tag("summary", "All options")
                facts({o.name: hint_of(o, is_running=is_running) for o in form.options.values()})
        self._toml_side.set_visibility(False)
        self._suggest()

    def read(self) -> tuple[Specification, dict[str, str]]:
        """Return what can be read, and the errors by option; those of no option have no name."""
        if self._is_toml:
            try:
                return read_toml(str(self._text.value)), {}
            except ValueError as error:
                return {}, {"": str(error)}
        entries = {name: field.value for name, field in self._fields.items()}
        specification, errors = read_entries(entries, self._form.options)
        return with_types(specification, self._source), errors

    def use(self, job: Specification) -> bool:
        """Fill in the code and the options of another job, and keep what the user has changed.

        Return False if the form has errors, which it then shows.
        """
        options = {name: job[name] for name in job if name not in NOT_COPIED}
        return self.rebase(without_defaults(options, self._form.options), replaced=CODE)

    def rebase(self, template: Specification, replaced: Collection[str] = ()) -> bool:
        """Put the user's changes on top of other options, of which those in ``replaced`` win.

        Return False if the form has errors, which it then shows.
        """
        written, errors = self.read()
        self.complain(errors)
        if errors:
            return False
        options = self._form.options
        before = with_types(
            read_entries(entries_of(self.template, options), options)[0], self.template
        )
        own, before = (
            {n: each[n] for n in each if n not in replaced} for each in (written, before)
        )
        self.template = template
        self._fill(merged(before, own, template))
        return True

    def _fill(self, specification: Specification) -> None:
        self._source = specification
        self._text.set(write_toml(specification))
        for name, entry in entries_of(specification, self._form.options).items():
            self._fields[name].set(entry)
        self._suggest()
        self._unfold()

    @property
    def fields(self) -> list[FormField]:
        """The fields that are seen, from the top down."""
        return [self._text] if self._is_toml else list(self._fields.values())

    def complain(self, errors: dict[str, str]) -> None:
        """Show errors by option, and none at the others."""
        if self._is_toml:
            self._text.complain(" ".join(map(self._with_line, errors.items())))
        else:
            for name, field in self._fields.items():
                field.complain(words.sentence(errors[name]) if name in errors else "")

    def _with_line(self, error: tuple[str, str]) -> str:
        name, message = error
        line = line_of(str(self._text.value), name) if name else None
        at = "" if line is None else f"Line {line}, "
        return words.sentence(f"{at}{name}: {message}" if name else message)

    def _switch(self, option: str) -> bool:
        """Show the same as TOML or in fields, if it can be read."""
        specification, errors = self.read()
        if option == FORM:
            unknown = specification.keys() - {name.partition(".")[0] for name in self._fields}
            errors |= dict.fromkeys(unknown, "there is no such option")
        self.complain(errors)
        if errors:
            return False
        if option == TOML:
            self._text.set(write_toml(specification))
        else:
            self._fill(specification)
        self._is_toml = option == TOML
        self._form_side.set_visibility(not self._is_toml)
        self._toml_side.set_visibility(self._is_toml)
        return True

    def _unfold(self) -> None:
        """Open each section in which an option differs from its default."""
        options = self._form.options
        for part, fold in self._folds.items():
            if any(self._fields[n].value != options[n].default for n in names_in(part, options)):
                fold.props["open"] = True

    def _section(self, names: list[str], entries: dict[str, Any]) -> None:
        with tag("div", "", "form"):
            for name in names:
                self._fields[name] = self._field(self._form.options[name], entries[name])

    def _field(self, option: Option, entry: str | bool) -> FormField:
        more: dict[str, Any] = {"required": True} if option.is_required else {}
        if option.kind == "choice":
            unset = [] if option.default else [("", "not set")]
            more["options"] = unset + [(choice, choice) for choice in option.choices]
        if option.kind in ("whole", "number"):
            more["inputmode"] = "decimal"
        if option.name == "policy":
            more["on_value"] = lambda _: self._suggest()
        if is_fixed := not self._is_new and option.declared.applies == Applies.NEVER:
            more["disabled"] = option.kind != "table"  # A disabled checkbox is too faint.
        is_long = option.kind in ("lines", "pairs")
        if is_long:
            more["rows"] = 2
        field = FormField(
            option.label,
            entry,
            kind=KINDS.get(option.kind, "text"),
            hint=hint_of(option, is_running=self._is_running and not is_fixed),
            example=option.example,
            **more,
        )
        return field.classes("form-wide" if is_long or option.name in CODE else "")

    def _suggest(self) -> None:
        """Show the scheme's values where nothing is set."""
        scheme = str(self._fields["policy"].value)
        for name, field in self._fields.items():
            if value := self._form.preset(name, scheme):
                field.change(placeholder=f"scheme default: {value}")


def section(title: str, text: str) -> Any:
    """Return a part of a form, to be filled, with an explanation beside it."""
    with card("", "section"):
        with tag("div"):
            tag("h2", title)
            with_code("p", text, "note")
        return tag("div", "", "stack")


def copy_field(
    jobs: Mapping[str, JobShown], total: int, chosen: str, use: Callable[[Specification], bool]
) -> None:
    """Offer some of ``total`` jobs to be copied; ``use`` takes the chosen job's options."""

    def choose(job: str) -> None:
        nonlocal chosen
        if use(as_sent(jobs[job].specification) if job in jobs else {}):
            chosen = job
        else:
            field.set(chosen)
            field.complain("Fix the highlighted fields first.")

    options = [
        (name, f"{name} ({job.specification.task or 'no task'})") for name, job in jobs.items()
    ]
    hint = "A copy has that job's code, initial model and options, but none of its versions."
    with section("Copy", "To sign and upload new code, run `hetertrain job create --task`."):
        field = FormField(
            "Job to copy",
            chosen,
            kind="select",
            options=[("", "None"), *options, *unlisted(total - len(jobs))],
            hint=hint if jobs else "There is no job yet.",
            on_value=choose,
        )


async def read_jobs(view: View, wanted: str) -> tuple[dict[str, JobShown], int]:
    """Return the first jobs by name, always with a ``wanted`` one, and how many jobs there are."""
    page = await view.api.send(routes.list_jobs(sort="state", limit=JOBS))
    jobs = {job.name: job for job in page.items}
    if wanted and wanted not in jobs:
        jobs[wanted] = await view.api.send(routes.show_job(wanted))
    return jobs, page.total


async def build_new(view: View) -> None:
    """Make the screen of a new job."""
    form = await form_of(view.api)
    copied = view.query.get("copy", "")
    jobs, total = await read_jobs(view, copied)
    crumbs(("Jobs", "/jobs"), here="new")
    view.head("New job")
    with section("Name", "You can't change the name later."), tag("div", "", "form"):
        hint = "Letters, digits, dots, dashes and underscores."
        name = FormField("Name of the job", required=True, hint=hint, example="driving")
    copy_field(jobs, total, copied, lambda job: written.use(job))  # noqa: PLW0108  # below
    written = SpecificationForm(form, {})
    if copied:
        written.use(as_sent(jobs[copied].specification))

    async def create(*, is_started: bool) -> None:
        specification, errors = written.read()
        chosen = str(name.value).strip()
        if not chosen:
            errors["name"] = "this is required"
        # A job with errors is sent without a name, which is refused: so all errors show at once.
        body: dict[str, Any] = {"name": "" if errors else chosen, "specification": specification}
        # An initial model was built with its job's parameters, and others may change its shape.
        body["check_model"] = any(
            specification.get(key) != written.template.get(key) for key in (*CODE, "parameters")
        )
        try:
            job = await view.api.send(routes.create_job(body=body))
        except ProblemAnswer as problem:
            found = {} if "" in errors else errors_of(problem, form)
            if errors:
                found.pop("name", None)
            if problem.code == "job_exists":
                found["name"] = problem.detail
            errors = found | errors
            wrong = errors.pop("name", "")
            name.complain(words.sentence(wrong) if wrong else "")
            refuse(view, written, errors, problem, name)
            return

        async def go_on() -> None:
            if is_started:
                await view.attempt(view.api.send(routes.start_job(chosen)))
            view.go(url_path("jobs", chosen))

        if warnings := job.model_warnings:
            text = " ".join(map(words.sentence, warnings))
            action = "Start the job" if is_started else "Go to the job"
            view.confirm(f"{chosen} is created, but check its model", text, action, go_on)
        else:
            await go_on()

    with tag("div", "", "row"):
        button("Create and start", lambda: create(is_started=True), "button-primary")
        button("Create", lambda: create(is_started=False))
        link("Cancel", to("/jobs"), "button")


async def build_edit(view: View) -> None:
    """Make the screen that changes a job."""
    name = view.path["name"]
    path = url_path("jobs", name)
    job = await view.api.send(routes.show_job(name))
    form = await form_of(view.api, name)
    crumbs(("Jobs", "/jobs"), (name, path), here="edit")
    view.head(f"Edit {name}")
    is_running = is_training(job)
    text = "Changes take effect when you start it."
    if is_running:
        text = "Changes take effect as soon as you save them; each option says how."
    elif not job.can_continue:
        text = "Its privacy plan has ended, so it cannot train again."
    callout(f"This job {STATE_PHRASES.get(job.state) or f'is {job_text.state(job).text}'}.", text)
    kept = without_defaults(as_sent(job.specification), form.options)
    written = SpecificationForm(form, kept, is_running=is_running, is_new=False)

    async def save() -> None:
        nonlocal job
        specification, errors = written.read()
        if errors:
            refuse(view, written, errors)
            return
        # A start or a stop also makes a new revision, but only other options are a conflict.
        seen, job = job, await view.api.send(routes.show_job(name))
        if job.specification != seen.specification:
            written.rebase(without_defaults(as_sent(job.specification), form.options))
            view.say(meanwhile(seen, job), is_bad=True)
            return
        try:
            request = routes.change_job(name, body=specification)
            saved = await view.api.send(request, if_match=job.revision)
        except ProblemAnswer as problem:
            refuse(view, written, errors_of(problem, form), problem)
            return

        async def go_on() -> None:
            view.go(path)

        if warnings := saved.model_warnings:
            job = saved  # The form stays open if the dialog is cancelled.
            written.template = specification
            text = " ".join(map(words.sentence, warnings))
            view.confirm(f"{name} is saved, but check its task", text, "Go to the job", go_on)
        else:
            await go_on()

    with tag("div", "", "row"):
        button("Save", save, "button-primary")
        link("Cancel", to(path), "button")


def meanwhile(seen: JobShown, now: JobShown) -> str:
    """Say which options somebody else has changed since the user saw a job."""
    old, new = as_sent(seen.specification), as_sent(now.specification)
    changed = ", ".join(name for name in new if new[name] != old.get(name))
    return (
        f"Somebody else has changed {changed}. The form now has your changes on top of theirs: "
        "check it, and save again."
    )


def refuse(
    view: View,
    written: SpecificationForm,
    errors: dict[str, str],
    problem: ProblemAnswer | None = None,
    *others: FormField,
) -> None:
    """Show what is wrong with a form, and go to the first error."""
    written.complain(errors)
    focus_faulty([*others, *written.fields])
    if problem is None or problem.errors:
        view.say("Fix the highlighted fields.", is_bad=True)
    elif problem.code == "changed_meanwhile":
        view.say("Somebody else has just changed this job. Save again.", is_bad=True)
    elif problem.code == "model_unsuitable":  # Too long to read in passing.
        with Dialog(view, "This model cannot train privately") as dialog:
            tag("p", words.sentence(problem.detail))
            with tag("div", "", "row row-end"):
                button("Close", dialog.close)
    else:
        view.refuse(problem)


NEW = Screen("/new-job", "New job", build_new, "jobs:write", "Jobs")
EDIT = Screen("/jobs/{name}/edit", "Edit job", build_edit, "jobs:write", "Jobs")
