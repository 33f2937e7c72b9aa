"""Hooks of MkDocs (mkdocs.yml): the site has the same pages and links as the repository."""

import re
from pathlib import Path
from typing import Any

DOCS = Path(__file__).resolve().parent


def navigation() -> list[Any]:
    """The headings of docs/README.md, and the pages in the first column of its tables."""
    lists: list[list[Any]] = [[{"Contents": "README.md"}]]
    for line in (DOCS / "README.md").read_text().splitlines():
        if heading := re.match(r"#(#+) (.*)", line):
            depth = len(heading[1])
            lists[depth:] = [[]]
            lists[depth - 1].append({heading[2]: lists[depth]})
        elif row := re.match(r"\| \[(.*?)\]\(([\w/-]+\.md)\)", line):
            lists[-1].append({row[1].replace("`", ""): row[2]})
    return lists[0]


def on_config(config: Any) -> None:
    """Set the navigation."""
    config["nav"] = navigation()


def on_page_markdown(markdown: str, page: Any, **_: Any) -> str:
    """Write links to other files of the repository as paths. MkDocs reports those that lead nowhere."""

    def replace(link: re.Match[str]) -> str:
        target = (DOCS / page.file.src_uri).parent.joinpath(link[2]).resolve()
        if DOCS in target.parents or not target.exists():
            return link[0]
        path = str(target.relative_to(DOCS.parent))
        return f"`{path}`" if path in link[1] else f"{link[1]} (`{path}`)"

    return re.sub(r"\[([^\[\]]*)\]\((\.\./[^)#]*)[^)]*\)", replace, markdown)
