"""Finds recipes in a page of the manual, so that the scenarios run what a user would paste."""

import re


class Manual:
    def __init__(self, page):
        self.page = page
        blocks = re.findall(r"^```sh\n(.*?)^```", page.read_text(), re.MULTILINE | re.DOTALL)
        self.blocks = [re.split(r"(?<!\\)\n", block.strip()) for block in blocks]

    def recipe(self, first, last=None):
        """The first command that contains `first`, and those after it in its block up to one that contains `last`."""
        for commands in self.blocks:
            start = next((at for at, command in enumerate(commands) if first in command), len(commands))
            for end in range(start, len(commands)):
                if (last or first) in commands[end]:
                    return "\n".join(commands[start : end + 1])
        raise LookupError(f"{self.page} has no recipe from {first!r} to {last or first!r}")
