"""Parsers for the values of command-line options."""

import argparse
import re
import shutil
from collections.abc import Callable, Collection
from pathlib import Path


def some_of(choices: Collection[str]) -> Callable[[str], list[str]]:
    """A comma-separated list without repetitions."""

    def parse(text: str) -> list[str]:
        names = list(dict.fromkeys(filter(None, text.split(","))))
        for name in names:
            if name not in choices:
                raise argparse.ArgumentTypeError(f"unknown name {name!r}; choose from {', '.join(choices)}")
        return names

    return parse


def assignment(text: str) -> tuple[str, str]:
    name, _, value = text.partition("=")
    if not name or not value:
        raise argparse.ArgumentTypeError(f"expected NAME=VALUE, found {text!r}")
    return name, value


def positive(text: str) -> int:
    if not text.isdecimal() or int(text) == 0:
        raise argparse.ArgumentTypeError(f"expected a positive integer, found {text!r}")
    return int(text)


def setting(names: Collection[str]) -> Callable[[str], tuple[str, int]]:
    """NAME=N, with a positive N."""

    def parse(text: str) -> tuple[str, int]:
        name, value = assignment(text)
        if name not in names:
            raise argparse.ArgumentTypeError(f"unknown parameter {name!r}; choose from {', '.join(names)}")
        return name, positive(value)

    return parse


def executable(text: str) -> Path:
    path = Path(text).absolute()
    if not shutil.which(path):
        raise argparse.ArgumentTypeError(f"{path} is not an executable file")
    return path


def pattern(text: str) -> re.Pattern[str]:
    try:
        return re.compile(text)
    except re.error as error:
        raise argparse.ArgumentTypeError(f"invalid regular expression {text!r}: {error}") from error
