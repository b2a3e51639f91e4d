"""Reads code blocks from the manual, so that tests run what users copy."""

import re
from pathlib import Path

GUIDES = Path(__file__).resolve().parents[3] / "docs/guides"


def code_block(pages: list[str], heading: str, index: int = 0, /, **values: str) -> str:
    """A code block under a heading of these guides, with values for its placeholders."""
    text = "".join((GUIDES / page).read_text() for page in pages)
    _, section = text.split(f"# {heading}\n")
    blocks = re.findall(r"```\w+\n(.*?)```", section.split("\n##")[0], re.DOTALL)
    block: str = blocks[index]
    for placeholder, value in values.items():
        assert placeholder in block, (placeholder, block)
        block = block.replace(placeholder, value)
    return block
