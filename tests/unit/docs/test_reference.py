"""The generated reference says what the code does, and the manual builds as a site."""

from __future__ import annotations

import ast
import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from urllib.parse import unquote, urlsplit

import pytest
from prometheus_client.parser import text_string_to_metric_families

from hetertrain._cli import installed_commands
from hetertrain._cli.parser import build_parser, command_parsers
from hetertrain_tools.reference import (
    NOTICE,
    commands,
    errors,
    exports,
    markdown,
    messages,
    metrics,
    pages,
)
from hetertrain_tools.reference.repeats import WORDS_MIN, Repeats
from tests.support.cloud.control import control_plane
from tests.support.paths import ROOT


@pytest.mark.slow
def test_the_reference_is_up_to_date() -> None:
    folder = ROOT / "docs/reference"
    texts = {p.relative_to(folder).as_posix(): p.read_text("utf-8") for p in folder.rglob("*.md")}
    committed = {name: text for name, text in texts.items() if text.startswith(NOTICE)}
    generated = pages()
    stale = sorted(n for n in committed | generated if committed.get(n) != generated.get(n))
    assert not stale, f"docs/reference is out of date ({', '.join(stale)}): run script/docs"


def test_the_metrics_read_from_the_source_are_those_that_are_served(tmp_path: Path) -> None:
    with control_plane(tmp_path) as bench:
        client = bench.client()
        bench.enrol(client, "car-1")
        job = {"name": "fleet", "specification": {"task": "fleet:Task"}}
        assert client.post("/api/v1/jobs", json=job).is_success
        served = list(text_string_to_metric_families(client.get("/metrics").text))

    declared = {each.name: each for each in metrics.declared()}
    assert {(each.name, each.type, each.documentation) for each in served} == {
        (each.name, each.kind, each.help) for each in declared.values()
    }
    labelled = {(s.name, frozenset(s.labels)) for each in served for s in each.samples}
    assert ("hetertrain_job_state", frozenset({"job", "state"})) in labelled
    assert labelled <= {(each.name, frozenset(each.labels)) for each in declared.values()}


def test_problem_codes_are_found_however_the_source_chooses_them() -> None:
    found = set(errors.problems())
    assert found >= {
        ("job_exists", "409"),
        ("credential_missing", "401"),
        ("claim_expired", "403"),
        ("body_too_large", "413"),
        ("request_refused", "other"),
    }


def test_a_problem_code_that_cannot_be_read_is_not_left_out_silently() -> None:
    tree = ast.parse("def refuse(code): raise ProblemError(400, code, 'no')")
    with pytest.raises(ValueError, match="refuse"):
        list(errors.problems_in(tree))


def test_a_new_message_is_not_left_out_silently(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(messages.SPOKEN, "Receipt")
    with pytest.raises(ValueError, match="Receipt"):
        list(messages.page())


def test_a_message_is_listed_with_its_types_limits_defaults_and_meanings() -> None:
    page = "\n\n".join(messages.page())
    update = page.partition("### Update\n")[2].partition("\n#")[0]
    assert re.findall(r"^\| `?([a-z_]+)`? \|", update, re.MULTILINE) == [
        *("node", "seq", "run_id", "sync", "base_version", "examples", "steps", "layout"),
        *("integers", "covers", "moments", "progress", "saved_on", "batch_norm", "classes"),
        "payload",
    ]
    assert "| `sync` | `count or nil` | `nil` | The synchronisation that this flushes" in update
    sync = page.partition("### Sync\n")[2].partition("\n#")[0]
    assert "It is signed." in sync
    assert "`certificate`" not in sync
    assert "It is signed." not in update
    assert "| `count` | `int ≥ 0, < 2^62` |" in page
    assert "| `cut_seconds` | `float > 0, ≤ 2^40` | `2.0` |" in page
    assert "| `mode` | `short text` |  | A [`Mode`](#mode). |" in page


def test_only_long_repeats_refer_to_a_section_that_prints_them() -> None:
    long, short = ("a", "word " * WORDS_MIN), ("b", "word")
    repeats = Repeats()
    assert repeats.split("first", [long, short]) == ([long, short], "", [])
    assert repeats.split("brief", [short]) == ([short], "", [])
    for section in ("second", "third"):
        assert repeats.split(section, [long, ("b", "other")]) == ([("b", "other")], "first", ["a"])


def test_each_command_names_all_its_arguments_although_its_synopsis_is_short() -> None:
    page = "\n\n".join(commands.page())
    sections = dict(re.findall(r"(?ms)^###? ([^\n]+)\n(.*?)(?=^#|\Z)", page))
    installed = installed_commands()
    for name, parser in command_parsers(build_parser(installed)).items():
        shown = set(re.findall(r"[\w.:-]+", sections[name])) | {"-h", "--log-level", "--log-json"}
        for action in commands._own(parser, installed.get(name)):
            assert commands._usage(action).split()[0] in shown, name
    assert "hetertrain try TASK [OPTIONS]" in sections["try"]
    assert "| `NAME` |" not in sections["job stop"]
    assert "| `NAME` | Its id" in sections["enrolment-token revoke"]


def test_an_override_refers_to_the_signature_of_its_base() -> None:
    page = "\n\n".join(exports.page())
    assert "### `SignalTask.loss`\n\nOverrides [`Task.loss`](#taskloss).\n\nReturn the mean" in page
    assert "### `SignalTask.trips`\n\n```python\ndef trips(" in page


def test_a_property_is_listed_with_the_attributes_unless_it_raises() -> None:
    page = "\n\n".join(exports.page())
    assert "| `order_seed: int` | A random seed" in page
    assert "`Node.order_seed`" not in page
    assert "### `SignalTask.signal_input`" in page


def test_problem_codes_are_listed_by_their_status() -> None:
    rows = dict(re.findall(r"(?m)^\| (\d{3}) \| (.*) \|$", "\n\n".join(errors.page())))
    assert "`claim_expired`" in rows["403"]
    assert "`changed_meanwhile`" in rows["409"]
    assert rows["412"] == "`changed_meanwhile`"


def test_texts_from_the_source_are_not_read_as_markup() -> None:
    cell = markdown.prose("a | b, <c> and * in ``x | *y``")
    assert markdown.table(["h"], [[cell]]).endswith(r"| a \| b, \<c> and \* in `x \| *y` |")


@pytest.mark.slow
def test_the_manual_builds_as_a_searchable_site_without_dead_links(tmp_path: Path) -> None:
    source, site = tmp_path / "source", tmp_path / "site"
    unwanted = shutil.ignore_patterns(".*", "__pycache__", "build", "runs", "state", "wheels")
    shutil.copytree(ROOT, source, ignore=unwanted)
    late = "# Late\n\n$a \\lt b$, [a folder](../examples/range/) and [a file](../script/docs)\n"
    (source / "docs" / "late.md").write_text(late)

    # Sphinx keeps most of its objects, so frequent garbage collections only take time.
    sphinx = "import gc; gc.set_threshold(200_000); import sphinx.__main__"
    command = [sys.executable, "-c", sphinx, "-q", "-W", "-c", source / "docs", source, site]
    done = subprocess.run(command, capture_output=True, text=True, timeout=900, check=False)
    assert done.returncode == 0, done.stderr

    script = (site / "searchindex.js").read_text(encoding="utf-8")
    index = json.loads(script[script.index("{") : script.rindex("}") + 1])
    written = [*source.glob("*.md"), *source.glob("docs/**/*.md"), *source.glob("examples/**/*.md")]
    names = {page.relative_to(source).as_posix().removesuffix(".md") for page in written}
    assert set(index["docnames"]) == names
    hits = index["terms"]["hetertrain_vehicle_broker_host"]
    hits = hits if isinstance(hits, list) else [hits]
    assert "docs/reference/settings" in {index["docnames"][hit] for hit in hits}
    assert index["docnames"][index["titleterms"]["sold"]] == "docs/recipes/sold-car"

    html = {page: page.read_text(encoding="utf-8") for page in site.rglob("*.html")}
    start = html[site / "docs" / "index.html"]
    listed = {(site / "docs" / to).resolve() for to in re.findall(r'href="([^"#]+\.html)"', start)}
    assert listed >= {site / f"{name}.html" for name in names - {"docs/index"}}
    assert "<mo>&lt;</mo>" in html[site / "docs" / "late.html"]
    assert [link for page in html for link in dead_links(page, html)] == []
    loaded = r'<(?:script|link|img)\b[^>]*(?:src|href)="(?:https?:)?//[^"]*'
    assert [found for text in html.values() for found in re.findall(loaded, text)] == []


def dead_links(page: Path, html: dict[Path, str]) -> list[str]:
    dead = []
    for address in set(re.findall(r'<(?:a|img)\b[^>]* (?:href|src)="([^"]+)"', html[page])):
        link = urlsplit(address)
        target = Path(os.path.normpath(page.parent / unquote(link.path))) if link.path else page
        is_anchored = not link.fragment or f'id="{unquote(link.fragment)}"' in html.get(target, "")
        if not link.scheme and not (target.is_file() and is_anchored):
            dead.append(f"{page.name}: {address}")
    return dead
