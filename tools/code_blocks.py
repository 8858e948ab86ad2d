"""Extracts the code blocks of a Markdown page."""

import re
import textwrap
from dataclasses import dataclass

_FENCED = re.compile(
    r"^```(\w+)(?: (\S+))?\n(.*?)^```\n(?:\n?```(?:text|json)\n(.*?)^```\n)?", re.DOTALL | re.MULTILINE
)
_IN_LIST_ITEM = re.compile(r"^( +)```\w.*?^\1```\n", re.DOTALL | re.MULTILINE)
_INDENTED = re.compile(r"^\n((?:    )(?:kvstore|kvctl) .*\n(?:    .*\n|\n(?=    ))*)", re.MULTILINE)


@dataclass(frozen=True)
class Block:
    """A code block. `label` is the word after the language, and `output` is the text or JSON block that follows."""

    language: str
    label: str
    text: str
    output: str | None

    @property
    def is_runnable(self) -> bool:
        return self.language in ("sh", "python") and not self.label


def blocks(text: str) -> list[Block]:
    """Returns the blocks of a page in order. An indented block that begins with kvstore or kvctl counts as `sh`."""
    text = _IN_LIST_ITEM.sub(lambda match: textwrap.dedent(match[0]), text)
    text = _INDENTED.sub(lambda match: f"\n```sh\n{textwrap.dedent(match[1])}```\n", text)
    return [
        Block(language, label, body, output or None)
        for language, label, body, output in _FENCED.findall(text)
        if label or language not in ("text", "json")
    ]
