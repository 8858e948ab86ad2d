"""python -m tools.site FOLDER: writes into FOLDER what zensical builds the site from: site-pages/ and a configuration.

The pages are README.md, docs/ and what they link to. A file of the source that a page links to becomes a page, too, so
that every link works without another host. Markdown is written here as GitHub reads it; what zensical reads otherwise
is changed on the way.
"""

from __future__ import annotations

import os
import re
import shutil
import sys
from collections.abc import Callable, Iterator
from pathlib import Path, PurePosixPath

ROOT = Path(__file__).parents[2]
HERE = Path(__file__).parent
LINK = re.compile(r"\]\(([^)\s#]+)(#[^)\s]*)?\)")
LANGUAGES = {".py": "python", ".yml": "yaml", ".cfg": "haproxy", ".proto": "protobuf"}
ICON = ROOT / "kvstore/member/console/files/icon.svg"


def main(folder: Path) -> None:
    pages = folder / "site-pages"
    shutil.rmtree(pages, ignore_errors=True)
    written: set[PurePosixPath] = set()
    left = [
        PurePosixPath(path.relative_to(ROOT)) for path in (*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"))
    ]
    while left:
        path = left.pop()
        if path in written:
            continue
        written.add(path)
        target = pages / place(path)
        target.parent.mkdir(parents=True, exist_ok=True)
        if target.suffix == ".md":
            target.write_text(page(path, left.append))
        else:
            shutil.copy(ROOT / path, target)
    for file in (HERE / "site.css", ICON):
        shutil.copy(file, pages)
    shutil.copy(HERE / "zensical.toml", folder)
    named = set(re.findall(r'"([\w/-]+\.md)"', (HERE / "zensical.toml").read_text()))
    ours = {str(page) for page in map(place, written) if page.suffix == ".md" and page.parts[0] != "source"}
    ours = {page for page in ours if "/decisions/" not in page and not page.endswith("/index.md")}
    wrong = named ^ (ours | {"explanation/decisions/index.md"})
    if wrong:
        sys.exit(
            f"tools/site/zensical.toml: the navigation lacks a page, or has one too many: {', '.join(wrong)}"
        )


def place(path: PurePosixPath) -> PurePosixPath:
    """Where a file of the tree is in the site."""
    if str(path) == "README.md":
        return PurePosixPath("index.md")
    if path.parts[0] == "docs":
        inside = path.relative_to("docs")
        return inside / "index.md" if (ROOT / path).is_dir() else inside
    if len(path.parts) == 1 and path.suffix == ".md":
        return path
    source = PurePosixPath("source") / path
    if (ROOT / path).is_dir():
        return source / "index.md"
    return source if path.suffix == ".md" else source.with_name(f"{path.name}.md")


def page(path: PurePosixPath, found: Callable[[PurePosixPath], None]) -> str:
    """The Markdown of a page. found: is told of every file that it links to."""
    file = ROOT / path
    if file.is_dir():
        names = sorted(each.name for each in file.iterdir() if not each.name.startswith("__"))
        text = f"# {path.name}\n\n" + "".join(f"- [{title(file / name)}]({name})\n" for name in names)
        folder = path
    elif path.suffix == ".md":
        text, folder = file.read_text(), path.parent
    else:
        language = LANGUAGES.get(path.suffix, path.suffix.lstrip("."))
        return f"---\nsearch:\n  exclude: true\n---\n# {path}\n\n`````{language}\n{file.read_text()}`````\n"

    def linked(match: re.Match[str]) -> str:
        target, anchor = match[1], match[2] or ""
        if "://" in target:
            return match[0]
        there = PurePosixPath(os.path.normpath(folder / target))
        found(there)
        return f"]({os.path.relpath(place(there), place(path).parent)}{anchor})"

    return "\n".join(lines(text, lambda line: LINK.sub(linked, line))) + "\n"


def title(path: Path) -> str:
    return path.read_text().partition("\n")[0].lstrip("# ") if path.suffix == ".md" else path.name


def lines(text: str, change: Callable[[str], str]) -> Iterator[str]:
    """The lines of a page as zensical reads them. change: for those outside of code."""
    fence, before = "", ""
    for line in text.splitlines():
        mark = re.match(r"(`{3,})(\w*) ?(.*)", line)
        if fence:
            fence = "" if line.startswith(fence) else fence
            yield line
        elif mark:
            fence = mark[1]
            # After the language stands the name of a file, or a label for tests/support/pages.py.
            name = f' title="{mark[3]}"' if "." in mark[3] else ""
            yield f"{mark[1]}{mark[2]}{name}"
        else:
            if re.match(r"([-*]|\d+\.) |\|", line) and before and line[0] != before[0] and before[0] != " ":
                yield ""
            yield change(line)
        before = line


if __name__ == "__main__":
    main(Path(sys.argv[1]))
