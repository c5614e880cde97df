"""Write the commands that errors and hints suggest, so that a user can paste them into a shell.

Names are not always plain words. A Kafka client's group id can be any text, a path can contain
spaces, and a topic's name can begin with a dash.
"""

import shlex


def quote(word: object) -> str:
    """Return `word` in the form in which a shell reads it as one word."""
    text = str(word)
    if text.isprintable() and "  " not in text:
        return shlex.quote(text)
    # Logs escape control characters, and web pages merge spaces, so spell out their bytes.
    data = text.encode(errors="surrogateescape")
    plain = (chr(b) if 0x20 < b < 0x7F and b not in b"'\\" else f"\\{b:03o}" for b in data)
    return f"$'{''.join(plain)}'"


def shell_command(program: str, /, *arguments: object, **options: object) -> str:
    """Return a command line in which all but `program` is quoted.

    `dry_run=True` becomes `--dry-run`, and a list repeats its option. If an argument begins with a
    dash, the options come first, and `--` ends them.
    """
    flags: list[object] = []
    for name, value in options.items():
        flag = "--" + name.replace("_", "-")
        for one in value if isinstance(value, list) else [value]:
            flags += [flag] if one is True else [flag, one]
    if any(str(argument).startswith("-") for argument in arguments):
        words = [*flags, "--", *arguments]
    else:
        words = [*arguments, *flags]
    return " ".join([program, *map(quote, words)])
