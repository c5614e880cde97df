"""Scripts read the piped output, the JSON and the exit codes, so these stay as in release 0.9.0.

piped_0_9_0.txt is what that release printed. Never rewrite it.
"""

import json
import re
from pathlib import Path

PINNED = Path(__file__).with_name("piped_0_9_0.txt")
NEW_FIELDS = (
    r', "(unfinished|is_lag_exact|lag_seconds|catch_up_seconds)": [^,}]+'
    r'|, "(stalled_seconds|finished_ahead|resets)": [^,}]+'
    r'|(?<="remote_bytes": 0), "records": \d+'
    r'|, "pause": null|, "outputs": \[\]'
)
NEW_MESSAGES = r"mail (would|will) get \d+ records again.*\n"
VARYING = {
    r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d": "YYYY-MM-DD hh:mm:ss",
    r"\b1\d{12}\b": "0",
    r"\b[0-9a-f]{32}\b": "x" * 32,
}


def transcript(piped, address, commands):
    text = ""
    for line in commands:
        code, out, err = piped(*line.split(), "-b", address)
        text += f"$ {line}\n{out}--- standard error\n{err}--- exit code {code}\n"
    text = text.replace(f" -b {address}", "")  # a suggested command has gained its options
    text = text.replace(', "gaps": []', "")  # a new field, which scripts can ignore
    text = text.replace(', "busy": ""', "")
    text = re.sub(f"{NEW_FIELDS}|{NEW_MESSAGES}", "", text)
    for pattern, fixed in VARYING.items():
        text = re.sub(pattern, fixed, text)
    return text


def test_piped_output_json_and_exit_codes_are_unchanged(shop, broker, piped):
    pinned = PINNED.read_text(encoding="utf-8")
    commands = re.findall(r"^\$ (.*)$", pinned, re.MULTILINE)
    assert len(commands) > 25
    shop.alter_group("billing", retry_order="continue")  # the default of that release
    # A redrive went to all groups then, and its warning named the option against that.
    pinned = pinned.replace("even with --only-this-group, Kafka clients must", "they must")
    pinned = pinned.replace("again: mail;", "again if they use Kafka clients: mail;")
    pinned = pinned.replace("the lower retention will", "the change will")
    assert transcript(piped, broker.address, commands) == pinned


def test_piped_doctor_lists_every_check_and_no_backup(broker, piped):
    checks = json.loads(piped("doctor", "--json", "-b", broker.address).out)
    code, out, err = piped("doctor", "-b", broker.address)
    rows = [[cell.strip() for cell in line.split("│")[1:4]] for line in out.splitlines()[3:-2]]
    assert rows == [[one["where"], one["what"], one["level"]] for one in checks]
    assert {"dial", "advertised", "version", "clock", "space", "flush"} < {row[1] for row in rows}
    assert "backup" not in {row[1] for row in rows}
    assert out.splitlines()[-1].startswith("Record codec of this installation: ")
    assert (code, err) == (0, "")
