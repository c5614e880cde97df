"""Scripted Raft scenarios with expected output, including the paper's figures 7 and 8."""

import pytest

from tests.unit.replication.scenario import Scenario

SCRIPTS = {
    "figure 7: followers with missing entries, extra entries, or both": """
group labcdef
write l [1]11[4]4[5]5[6]66
write a [1]11[4]4[5]5[6]6
write b [1]11[4]
write c [1]11[4]4[5]5[6]666
write d [1]11[4]4[5]5[6]66[7]7
write e [1]11[4]444
write f [1]11[2]22[3]3333
elect l
cut d
elect l
beat 3
heal
beat 3
logs
    l leader    t8 abcdefl [1]11[4]4[5]5[6]66[8]|
    a follower  t8 abcdefl [1]11[4]4[5]5[6]66[8]|
    b follower  t8 abcdefl [1]11[4]4[5]5[6]66[8]|
    c follower  t8 abcdefl [1]11[4]4[5]5[6]66[8]|
    d follower  t8 abcdefl [1]11[4]4[5]5[6]66[8]|
    e follower  t8 abcdefl [1]11[4]4[5]5[6]66[8]|
    f follower  t8 abcdefl [1]11[4]4[5]5[6]66[8]|
""",
    "figure 8: an earlier term's entry is not committed just by being on a majority": """
group abcde
write a [1]1[2]2
write b [1]1[2]2
write c [1]1
write d [1]1
write e [1]1[3]3
cut d e
slow b
elect a
beat 2
logs
    a leader    t3 abcde  |[1]1[2]2[3]
    b follower  t3 abcde  |[1]1[2]2[3]
    c follower  t3 abcde  |[1]1[2]2[3]
    d follower  t1 abcde  |[1]1
    e follower  t3 abcde  |[1]1[3]3
restart b
cut a c
elect e
logs
    a leader    t3 abcde  |[1]1[2]2[3]
    b follower  t4 abcde  |[1]1[3]3[4]
    c follower  t3 abcde  |[1]1[2]2[3]
    d follower  t4 abcde  |[1]1[3]3[4]
    e leader    t4 abcde  [1]1[3]3[4]|
heal
beat 8
append e
beat 2
logs
    a follower  t4 abcde  [1]1[3]3[4]4|
    b follower  t4 abcde  [1]1[3]3[4]4|
    c follower  t4 abcde  [1]1[3]3[4]4|
    d follower  t4 abcde  [1]1[3]3[4]4|
    e leader    t4 abcde  [1]1[3]3[4]4|
""",
    "figure 8e: committing an entry of the current term commits earlier entries": """
group abcde
write a [1]1[2]2
write b [1]1[2]2
write c [1]1
write d [1]1
write e [1]1[3]3
cut d e
elect a
beat 1
logs
    a leader    t3 abcde  [1]1[2]2[3]|
    b follower  t3 abcde  [1]1[2]2[3]|
    c follower  t3 abcde  [1]1[2]2[3]|
    d follower  t1 abcde  |[1]1
    e follower  t3 abcde  |[1]1[3]3
heal
cut a
elect e
    e is not elected
""",
    "truncation between several control entries at one offset": """
group abc
elect a
append a
own a 2
append a
beat
cut b c
own a 3
append a
logs
    a leader    t1 abc    [1]1[1][1]1|[1][1][1]1
    b follower  t1 abc    [1]1[1][1]1|
    c follower  t1 abc    [1]1[1][1]1|
heal
cut a
elect b
own b
heal
beat 8
logs
    a follower  t2 abc    [1]1[1][1]1[2][2]|
    b leader    t2 abc    [1]1[1][1]1[2][2]|
    c follower  t2 abc    [1]1[1][1]1[2][2]|
""",
    "a follower below the log start is reset": """
group abc
elect a
cut c
append a
append a
append a
append a
append a
start a 4
beat
heal
beat 5
logs
    a leader    t1 abc    <1[1]|
    b follower  t1 abc    <1[1]|
    c follower  t1 abc    <1[1]|
""",
    "replacing a dead replica, from 3 voters to 4 and back to 3": """
group abc d
elect a
append a
cut c
beat
add a d
beat 2
promote a c
    refused: c is not a learner
add a c
    refused: c is already a member
promote a d
beat 2
logs
    a leader    t1 abcd   [1]1[1][1]|
    b follower  t1 abcd   [1]1[1][1]|
    c follower  t1 abc    [1]|1
    d follower  t1 abcd   [1]1[1][1]|
append a
beat
logs
    a leader    t1 abcd   [1]1[1][1]1|
    b follower  t1 abcd   [1]1[1][1]1|
    c follower  t1 abc    [1]|1
    d follower  t1 abcd   [1]1[1][1]1|
cut b c
append a
beat
logs
    a leader    t1 abcd   [1]1[1][1]1|1
    b follower  t1 abcd   [1]1[1][1]1|
    c follower  t1 abc    [1]|1
    d follower  t1 abcd   [1]1[1][1]1|1
cut c
beat 3
remove a c
beat 2
logs
    a leader    t1 abd    [1]1[1][1]11[1]|
    b follower  t1 abd    [1]1[1][1]11[1]|
    c follower  t1 abc    [1]|1
    d follower  t1 abd    [1]1[1][1]11[1]|
""",
    "a learner votes before it learns of its promotion": """
group ab c
elect a
add a c
beat 2
cut c
promote a c
logs
    a leader    t1 abc    [1][1][1]|
    b follower  t1 abc    [1][1]|[1]
    c follower  t1 ab+c   [1][1]|
heal
cut a
elect b
beat
logs
    a leader    t1 abc    [1][1][1]|
    b leader    t2 abc    [1][1][1][2]|
    c follower  t2 abc    [1][1][1][2]|
""",
    "leadership transfer": """
group abc
elect a
append a
transfer a b
logs
    a follower  t2 abc    [1]1|[2]
    b leader    t2 abc    [1]1[2]|
    c follower  t2 abc    [1]|1[2]
append b
transfer b c
beat
logs
    a follower  t3 abc    [1]1[2]2[3]|
    b follower  t3 abc    [1]1[2]2[3]|
    c leader    t3 abc    [1]1[2]2[3]|
transfer c x
    refused: x is not one of the other voters
transfer b a
    refused: this replica is not the leader
""",
    "a replica that lost its log votes only after it has caught up": """
group abc
elect a
append a
beat
lose c
cut a
elect b
    b is not elected
heal
beat 3
logs
    a leader    t1 abc    [1]1|
    b follower  t1 abc    [1]1|
    c follower  t1 abc    [1]1|
transfer a b
beat 2
cut b
elect c
heal
beat 8
logs
    a follower  t3 abc    [1]1[2][3]|
    b follower  t3 abc    [1]1[2][3]|
    c leader    t3 abc    [1]1[2][3]|
""",
    "a voter whose removal is uncommitted campaigns without counting its own vote": """
group ab
elect a
append a
beat
cut b
remove a a
restart a
logs
    a follower  t1 b      |[1]1[1]
    b follower  t1 ab     [1]1|
heal
timeout b
logs
    a follower  t1 b      |[1]1[1]
    b follower  t1 ab     [1]1|
timeout a
logs
    a follower  t2 b      [1]1[1][2]|
    b leader    t3 b      [1]1[1][2][3]|
""",
}


@pytest.mark.parametrize("name", SCRIPTS)
def test_script_produces_its_expected_output(name: str) -> None:
    script = SCRIPTS[name].strip()
    assert Scenario().run(script) == script


def test_wrong_expected_output_is_detected() -> None:
    script = "group abc\nelect a\nlogs\n    a follower  t1 abc    [1]|"
    assert Scenario().run(script) != script
