"""Builds the manual as a site; ``script/docs`` runs it.

The pages are plain Markdown, written for a git host. The source directory is the repository's root,
so that their relative links hold in the site too. Neither building nor reading needs a network.
"""

from __future__ import annotations

import html
import posixpath
import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Any

from docutils import nodes
from docutils.utils.math import MathError
from docutils.utils.math.latex2mathml import tex2mathml
from sphinx import addnodes
from sphinx.application import Sphinx
from sphinx.search.en import SearchEnglish
from sphinx.util import logging
from sphinx.writers.html5 import HTML5Translator

from hetertrain import __version__

project = html_title = "Heter-Train"
release = __version__
extensions = ["myst_parser"]
root_doc = "docs/index"
include_patterns = ["*.md", "docs/**.md", "examples/**.md"]
exclude_patterns = [".*", "build", "dist", "runs", "state", "secrets", "wheels"]

myst_enable_extensions = ["dollarmath", "strikethrough"]
myst_dmath_allow_digits = myst_dmath_allow_space = False  # as on GitHub
myst_heading_anchors = 6
smartquotes = False  # It would turn the dashes of --flags into one.
highlight_language = "text"

html_theme = "furo"
html_static_path = ["_static"]
html_css_files = ["manual.css"]
html_math_renderer = "mathml"
html_show_copyright = html_copy_source = html_use_index = False

SHOWN_BYTES_MAX = 100_000
"""A linked text file up to this size gets a page; other files are downloads."""
LANGUAGES = {".py": "python", ".toml": "toml", ".yml": "yaml", ".json": "json", ".service": "ini"}
TEX_ALIASES = {r"\lt": "<", r"\gt": ">"}
"""Needed on git hosts, and unknown to docutils."""
REDIRECT = f'<!doctype html><meta http-equiv="refresh" content="0; url={root_doc}.html">\n'


class CachedEnglish(SearchEnglish):
    """Stems each word once for the search index. Sphinx would do that again for each page."""

    def __init__(self, options: dict[str, str]) -> None:
        super().__init__(options)
        self._cached_stem = cache(super().stem)

    def stem(self, word: str) -> str:
        """Return a word's stem."""
        return self._cached_stem(word)


def add_title(_app: Sphinx, page: str, source: list[str]) -> None:
    """Title a page that has sections only, such as a benchmark's report, by its file's name."""
    if not re.search(r"^# ", source[0], re.MULTILINE):
        sections = re.sub(r"^#+ ", "## ", source[0], flags=re.MULTILINE)
        source[0] = f"# {posixpath.basename(page).capitalize()}\n\n{sections}"


def add_navigation(app: Sphinx, page: str, source: list[str]) -> None:
    """Derive the sidebar from the start page: each section is a group of the pages that it links.

    A page that it does not link goes under the page of its folder, or else into a last group.
    """
    groups: dict[str, list[str]] = {}
    left = set(app.env.found_docs) - {root_doc}
    start = (app.srcdir / f"{root_doc}.md").read_text(encoding="utf-8")
    for section in start.split("\n## ")[1:]:
        group = groups.setdefault(section.partition("\n")[0], [])
        for title, target in re.findall(r"\[([^\]]+)\]\(([^)#]+)\.md\)", section):
            if (name := posixpath.normpath(f"docs/{target}")) in left:
                left.remove(name)
                group.append(f"{title} </{name}>")
    children = []
    for name in sorted(left):
        folder = posixpath.dirname(name)
        owners = (folder, f"{folder}/README", f"{posixpath.dirname(folder)}/README")
        parent = next((each for each in owners if each in app.env.found_docs - left), None)
        if parent is None:
            groups.setdefault("More", []).append(f"/{name}")
        elif parent == page:
            children.append(f"/{name}")
    for caption, entries in (groups if page == root_doc else {"": children}).items():
        if entries:
            options = [":hidden:", *([f":caption: {caption}"] if caption else [])]
            source[0] += "\n".join(["\n\n```{toctree}", *options, "", *entries, "```\n"])


def link_files(app: Sphinx, doctree: nodes.document) -> None:
    """Point links to source files at pages that show them, and links to folders at their README."""
    here = app.srcdir / posixpath.dirname(app.env.docname)
    for link in list(doctree.findall(addnodes.download_reference)):
        path = (here / link["reftarget"]).resolve()
        if path.stat().st_size <= SHOWN_BYTES_MAX and b"\0" not in path.read_bytes():
            name = path.relative_to(app.srcdir).as_posix()
            app.env.metadata[app.env.docname].setdefault("files", []).append(name)
            address = app.builder.get_relative_uri(app.env.docname, f"files/{name}")
            link.replace_self(nodes.reference("", "", *link.children, refuri=address))
    for link in doctree.findall(addnodes.pending_xref):
        readme = (here / link["reftarget"] / "README.md").resolve()
        if link["refdomain"] is None and readme.is_file():
            target = app.env.path2doc(readme)
            link.attributes |= {"refdomain": "doc", "reftarget": target, "reftargetid": None}


def file_pages(app: Sphinx) -> Iterator[tuple[str, dict[str, Any], str]]:
    """Yield a page for each source file that is linked."""
    for name in sorted({n for each in app.env.metadata.values() for n in each.get("files", ())}):
        path = app.srcdir / name
        language = LANGUAGES.get(path.suffix, "text")
        shown = app.builder.highlighter.highlight_block(
            path.read_text("utf-8"), language, force=True
        )
        body = f'<h1 class="file">{html.escape(name)}</h1>{shown}'
        yield f"files/{name}", {"title": name, "body": body}, "page.html"


def write_math(writer: HTML5Translator, node: nodes.Element) -> None:
    """Write a formula as MathML, which browsers display without scripts."""
    is_block = isinstance(node, nodes.math_block)
    tex = re.sub(r"\\[a-z]+", lambda found: TEX_ALIASES.get(found[0], found[0]), node.astext())
    try:
        formula = tex2mathml(tex, as_block=is_block)
    except MathError as error:
        logging.getLogger(__name__).warning("%s", error, location=node)
        formula = html.escape(node.astext())
    # Chromium misplaces the stretchy bars of a norm that has an exponent.
    formula = re.sub(
        r'<mo(?: class="mathopen")?>([|‖])<',
        r'<mo stretchy="false" lspace="0" rspace="0">\1<',
        formula,
    )
    writer.body.append(f'<div class="formula">{formula}</div>' if is_block else formula)
    raise nodes.SkipNode


def write_redirect(app: Sphinx, error: Exception | None) -> None:
    """Let the site's root lead to the start page."""
    if error is None:
        Path(app.outdir, "index.html").write_text(REDIRECT, encoding="utf-8")


def setup(app: Sphinx) -> None:
    """Register the above."""
    app.add_html_math_renderer("mathml", (write_math, None), (write_math, None))
    app.add_search_language(CachedEnglish)
    app.connect("source-read", add_title)
    app.connect("source-read", add_navigation)
    app.connect("doctree-read", link_files, priority=100)  # before downloads are collected
    app.connect("html-collect-pages", file_pages)
    app.connect("build-finished", write_redirect)
