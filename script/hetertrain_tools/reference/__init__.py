"""Generates the manual's reference pages from the code; ``script/docs`` writes them.

The output depends on the source alone: not on the terminal, the machine or the Python version.
"""

from hetertrain_tools.reference import commands, errors, exports, messages, metrics, settings

NOTICE = "<!-- Generated from the code by script/docs. Do not edit. -->"


def pages() -> dict[str, str]:
    """Return the Markdown of each page, by its path in the reference."""
    blocks = {
        "cli.md": commands.page(),
        "errors.md": errors.page(),
        "metrics.md": metrics.page(),
        "protocol/messages.md": messages.page(),
        "python.md": exports.page(),
        "settings.md": settings.page(),
    }
    return {name: "\n\n".join([NOTICE, *page]) + "\n" for name, page in blocks.items()}
