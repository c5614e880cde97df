"""Read the examples of a page as a list of steps. docs/internals/testing.md has the conventions."""

import re
from dataclasses import dataclass

PIECE = re.compile(
    r"^<!-- (?P<note>.*?) -->$|^```(?P<kind>\w*)\n(?P<body>.*?)^```$", re.MULTILINE | re.DOTALL
)
FILE_NAME = re.compile(r"# ([\w/]+\.py)\n")
COMMAND = re.compile(r"^\$ ((?:.*\\\n)*.*)\n", re.MULTILINE)
STARTS_MAIN_BROKER = re.compile(r"ringlog (cluster local|broker(?!.*--listen))")


@dataclass
class Save:
    name: str
    text: str


@dataclass
class Serve:
    """Start a broker or a cluster that the page takes for granted."""

    kind: str
    settings: dict


@dataclass
class Run:
    command: str
    output: str | None = ""
    """What the page shows. None for a command that the page hides."""
    exit_code: int = 0
    keeps_running: bool = False
    retries: bool = False


def steps_of(page):
    steps = []
    notes = {}
    end_of_program = None
    for piece in PIECE.finditer(page):
        if piece["note"]:
            name, _, value = piece["note"].partition(": ")
            if name in {"broker", "cluster"}:
                steps.append(Serve(name, dict(one.split("=") for one in value.split())))
            elif name == "first":
                steps.append(Run(value, output=None))
            else:
                notes[name] = value
            continue
        kind, body = piece["kind"], piece["body"]
        if "file" in notes:
            steps.append(Save(notes["file"], body))
        elif kind == "python" and (name := FILE_NAME.match(body)):
            steps.append(Save(name[1], body))
        elif kind == "python":
            steps += [Save("example.py", body), Run("python -W error example.py")]
            end_of_program = piece.end()
        elif kind == "text" and end_of_program == piece.start() - len("\n\n"):
            steps[-1].output = body
        elif kind == "console":
            steps += commands_of(body, notes)
        notes = {}
    if steps and not any(map(starts_main_broker, steps)):
        steps.insert(0, Serve("broker", {}))
    return steps


def commands_of(block, notes):
    _, *parts = COMMAND.split(block)
    runs = [
        Run(command, output, retries="retry" in notes)
        for command, output in zip(parts[::2], parts[1::2], strict=True)
    ]
    runs[-1].exit_code = int(notes.get("exit code", 0))
    runs[-1].keeps_running = "keeps running" in notes
    return runs


def starts_main_broker(step):
    if isinstance(step, Run):
        return STARTS_MAIN_BROKER.match(step.command)
    return isinstance(step, Serve)
