"""MkDocs hooks that make a site of pages which are written to be read in the repository."""

import ast
import gc
import os
import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page

DOCS = Path(__file__).resolve().parents[1]
ROOT = DOCS.parent
SECTIONS = ("guides", "operations", "reference")
INDEX_LINK = re.compile(r"\]\((\w[\w/-]*\.md)\)")
CLIENTS = ("BatchProducer", "Consumer", "Admin")
API = ("pubsub", "queue", "schemas", "envelope", "idempotency", "testing")
API += ("testing.plugin",)
CODE_OR_LINK = re.compile(r"^ *```.*?^ *```|(?<=\]\()([^)#:\s]+)(?=[)#])", re.MULTILINE | re.DOTALL)
API_POINTER = re.compile(r"(`ringlog\.[\w.]+`) on the site that `tools/docs` serves")
RESULT_ROW = re.compile(r"^\| `([\w.]+)` \| (`.*`) \|$", re.MULTILINE)
RESULTS_HEADING = "\n## Result types\n"
TABLE_CELL = re.compile(r"<td\b.*?</td>")
SEARCH_BOOSTS = {"guides": 2, "operations": 2, "api": 0.2, "internals": 0.3, "repository": 0.1}

gc.set_threshold(200_000)  # a build keeps the parsed sources, which each full collection would scan


def on_config(config: MkDocsConfig) -> None:
    """Build the navigation from the manual's index, and from the index of each section."""
    first = INDEX_LINK.findall((DOCS / "README.md").read_text().partition("\n## Find a page")[0])
    config.nav = ["README.md", {"From nothing to production": first}]
    for section in SECTIONS:
        names = INDEX_LINK.findall((DOCS / section / "README.md").read_text())
        pages = dict.fromkeys(f"{section}/{name}" for name in ["README.md", *names])
        config.nav.append({section.title(): [page for page in pages if page not in first]})
    config.nav.append({"Python API": [f"api/{name}.md" for name in _api_pages()]})
    config.nav += [f"{name}.md" for name in ("install", "glossary")]


def on_files(files: Files, config: MkDocsConfig) -> None:
    """Add the API pages, and a page for each linked folder or file outside the manual."""
    pending = [(file, DOCS / file.src_uri) for file in files.documentation_pages()]

    def relink(match: re.Match[str]) -> str:
        if match[1] is None:
            return match[0]
        target = ((source if source.is_dir() else source.parent) / match[1]).resolve()
        if not target.exists():
            return match[0]  # MkDocs reports it
        uri = _uri(target)
        if files.get_file_from_path(uri) is None:
            added = File.generated(config, uri, content=_markdown(target))
            files.append(added)
            pending.append((added, target))
        return os.path.relpath(uri, Path(file.src_uri).parent)

    while pending:
        file, source = pending.pop()
        file.content_string = CODE_OR_LINK.sub(relink, file.content_string)
    for name, text in _api_pages().items():
        files.append(File.generated(config, f"api/{name}.md", content=text))


def on_page_markdown(markdown: str, page: Page, **_: object) -> str:
    """Rank the guides first in search results, and link the clients' pages to the API's."""
    page.meta["search"] = {"boost": SEARCH_BOOSTS.get(page.file.src_uri.partition("/")[0], 1)}
    if page.file.name == "protocol":
        page.meta["search"] = {"exclude": True}
    text, heading, table = markdown.partition(RESULTS_HEADING)
    table = table[table.find("\n<!--") :]  # the links replace the sentence that points to the site
    for module, name in _result_types(markdown):
        table = table.replace(f"`{name}`", f"[`{name}`][{module}.{name}]")
    return API_POINTER.sub(r"[\1][]", text) + heading + table


def on_page_content(html: str, **_: object) -> str:
    """Unescape the pipes in a table's code spans, as GitHub does."""
    return TABLE_CELL.sub(lambda cell: cell[0].replace("\\|", "|"), html)


def _api_pages() -> dict[str, str]:
    """Return a page for each client, their other types, their errors, and each other module."""
    source = (ROOT / "client/__init__.py").read_text()
    exported = ast.literal_eval(re.findall(r"__all__ = (\[.*?\])", source, re.DOTALL)[0])
    errors = re.findall(r"^class (\w+)", (ROOT / "client/errors.py").read_text(), re.MULTILINE)
    groups = {name: [name] for one in CLIENTS for name in (one, f"Async{one}")}
    groups["Types"] = [name for name in exported if name not in {*groups, *errors}]
    groups["Errors"] = [name for name in exported if name in errors]
    pages = {}
    for title, names in groups.items():
        # All errors inherit the same members, which their base class shows.
        options = f"{{show_root_heading: true, inherited_members: {title != 'Errors'}}}"
        entries = (f"::: ringlog.client.{name}\n    options: {options}\n" for name in names)
        pages[title.lower()] = "\n".join([f"# {title}\n", *entries])
    pages["results"] = _results_page()
    return pages | {name: f"# ringlog.{name}\n\n::: ringlog.{name}\n" for name in API}


def _result_types(markdown: str) -> list[tuple[str, str]]:
    """Return the public module and the name of each type in a client page's table of results."""
    rows = RESULT_ROW.findall(markdown.partition(RESULTS_HEADING)[2])
    return [(module, name) for module, names in rows for name in re.findall(r"\w+", names)]


def _results_page() -> str:
    """Return the page of the result types that `ringlog.client` does not export."""
    entries = ["# Other result types\n"]
    for page in sorted(DOCS.glob("reference/*.md")):
        for module, name in _result_types(page.read_text()):
            if module != "ringlog.client":
                options = f"{{show_root_heading: true, heading: {name}}}"
                entries.append(f"::: {module}.{name}\n    options: {options}\n")
                entries.append(f"Import `{name}` from `{module}`.\n")
    return "\n".join(entries)


def _uri(path: Path) -> str:
    if path.is_file() and path.is_relative_to(DOCS):
        return str(path.relative_to(DOCS))
    # The suffix keeps a folder's page apart from that of its README.
    return f"repository/{path.relative_to(ROOT)}.md"


def _markdown(path: Path) -> str:
    if path.suffix == ".md":
        return path.read_text()
    title = f"# {path.relative_to(ROOT)}\n\n"
    if path.is_dir():
        names = sorted(one.name for one in path.glob("[!._]*"))
        return title + "".join(f"- [{name}]({name})\n" for name in names)
    return f"{title}````{path.suffix[1:]}\n{path.read_text()}\n````\n"
