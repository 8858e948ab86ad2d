"""Writes the input for zensical, site-pages/ and a configuration file: python -m tools.site DIRECTORY

The pages are README.md, docs/ and every file that they link to. A linked source file becomes a page too, so that no
link depends on another host. The repository's Markdown is written for GitHub, and is converted where zensical would
render it differently.
"""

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
INDEX = PurePosixPath("docs/README.md")
EXCLUDE_FROM_SEARCH = "---\nsearch:\n  exclude: true\n---\n"


def main(folder: Path) -> None:
    pages = folder / "site-pages"
    shutil.rmtree(pages, ignore_errors=True)
    written: set[PurePosixPath] = set()
    pending = [
        PurePosixPath(path.relative_to(ROOT)) for path in (*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"))
    ]
    while pending:
        path = pending.pop()
        if path in written:
            continue
        written.add(path)
        target = pages / place(path)
        target.parent.mkdir(parents=True, exist_ok=True)
        if target.suffix == ".md":
            target.write_text(page(path, pending.append))
        else:
            shutil.copy(ROOT / path, target)
    for file in (HERE / "site.css", ICON):
        shutil.copy(file, pages)
    shutil.copy(HERE / "zensical.toml", folder)
    in_navigation = set(re.findall(r'"([\w/-]+\.md)"', (HERE / "zensical.toml").read_text()))
    expected = {
        str(page) for page in map(place, written) if page.suffix == ".md" and page.parts[0] != "source"
    }
    expected = {page for page in expected if "/decisions/" not in page and not page.endswith("/index.md")}
    mismatched = in_navigation ^ (expected | {"development/decisions/index.md"})
    if mismatched:
        sys.exit(
            f"tools/site/zensical.toml: the navigation is missing these pages, or lists them although they do not "
            f"exist: {', '.join(mismatched)}"
        )


def place(path: PurePosixPath) -> PurePosixPath:
    """Returns the path in the site for a path in the repository."""
    if str(path) == "README.md":
        return PurePosixPath("index.md")
    if path == INDEX:
        return PurePosixPath("contents.md")  # zensical would treat a README.md as a second home page
    if path.parts[0] == "docs":
        inside = path.relative_to("docs")
        return inside / "index.md" if (ROOT / path).is_dir() else inside
    if len(path.parts) == 1 and path.suffix == ".md":
        return path
    source = PurePosixPath("source") / path
    if (ROOT / path).is_dir():
        return source / "index.md"
    return source if path.suffix == ".md" else source.with_name(f"{path.name}.md")


def page(path: PurePosixPath, on_link: Callable[[PurePosixPath], None]) -> str:
    """Returns the Markdown of the page for a file or directory. `on_link` is called with each path that the page links
    to."""
    file = ROOT / path
    if file.is_dir():
        names = sorted(child.name for child in file.iterdir() if not child.name.startswith("__"))
        text = f"# {path.name}\n\n" + "".join(f"- [{title(file / name)}]({name})\n" for name in names)
        folder = path
    elif path.suffix == ".md":
        text, folder = file.read_text(), path.parent
        if path == INDEX:
            text = EXCLUDE_FROM_SEARCH + text  # a search should find the page, not its title in the index
    else:
        language = LANGUAGES.get(path.suffix, path.suffix.lstrip("."))
        return f"{EXCLUDE_FROM_SEARCH}# {path}\n\n`````{language}\n{file.read_text()}`````\n"

    def rewrite_link(match: re.Match[str]) -> str:
        target, anchor = match[1], match[2] or ""
        if "://" in target:
            return match[0]
        linked_path = PurePosixPath(os.path.normpath(folder / target))
        on_link(linked_path)
        return f"]({os.path.relpath(place(linked_path), place(path).parent)}{anchor})"

    return "\n".join(lines(text, lambda line: LINK.sub(rewrite_link, line))) + "\n"


def title(path: Path) -> str:
    return path.read_text().partition("\n")[0].lstrip("# ") if path.suffix == ".md" else path.name


def lines(text: str, transform: Callable[[str], str]) -> Iterator[str]:
    """Yields the lines of a page, converted for zensical. `transform` is applied to each line outside code blocks."""
    fence, previous = "", ""
    for line in text.splitlines():
        mark = re.match(r"( *`{3,})(\w*) ?(.*)", line)
        if fence:
            fence = "" if line.startswith(fence) else fence
            yield line
        elif mark:
            fence = mark[1]
            # The word after the language is a file name, or a label for tests/support/pages.py.
            name = f' title="{mark[3]}"' if "." in mark[3] else ""
            yield f"{mark[1]}{mark[2]}{name}"
        else:
            if (
                re.match(r"([-*]|\d+\.) |\|", line)
                and previous
                and line[0] != previous[0]
                and previous[0] != " "
            ):
                yield ""  # unlike GitHub, zensical needs a blank line before a list or a table
            yield transform(line)
        previous = line


if __name__ == "__main__":
    main(Path(sys.argv[1]))
