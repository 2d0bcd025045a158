"""Files with tagged words give the same sentences however they are saved, or one line that says what is wrong."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from stretto.errors import DataError
from stretto.workloads.readers import conll
from stretto.workloads.readers.choices import NONE, Choices
from stretto.workloads.readers.conll import Sentence

PLAIN = "EU B-ORG\nrejects O\n# O\n\nPeter B-PER\nBlackburn I-PER\nUSA B-LOC\n"
SENTENCES = [
    Sentence(("EU", "rejects", "#"), ("B-ORG", "O", "O")),
    Sentence(("Peter", "Blackburn", "USA"), ("B-PER", "I-PER", "B-LOC")),
]
NESTED = "1\tBank\tB-ORG\tO\n2\tof\tI-ORG\tO\n3\tLyon\tI-ORG\tB-LOC\n\n1\tGraz\tB-LOC\tO\n"


def parse(text: str, choices: Choices = NONE) -> list[Sentence]:
    return conll.parse(text, "x", choices).tagged("training")


def words(text: str) -> list[tuple[str, ...]]:
    return [tuple(row["word"] for row in rows) for rows in conll.parse_untagged(text, "x").named_rows()]


@pytest.mark.parametrize(
    "text",
    {
        "spaces": PLAIN,
        "tabs": PLAIN.replace(" ", "\t"),
        "windows": PLAIN.replace("\n", "\r\n"),
        "old mac": PLAIN.replace("\n", "\r"),
        "no last line end": PLAIN.rstrip(),
        "empty lines": "\n\n" + PLAIN.replace("\n\n", "\n \n\t\n\n") + "\n\n",
        "aligned": PLAIN.replace(" ", "      "),
        "spaces at the end": PLAIN.replace("\n", " \n"),
        "documents": "-DOCSTART- O\n\n" + PLAIN.replace("\n\n", "\n\n-DOCSTART- O\n\n"),
        "documents without empty lines": "-DOCSTART- O\n" + PLAIN.replace("\n\n", "\n-DOCSTART- O\n"),
        "comments": "# Licence: CC BY\n#\n# train\n" + PLAIN.replace("\n\n", "\n\n# text = Peter O\n"),
        "IOB1": PLAIN.replace("B-", "I-"),
        "IOBES": PLAIN.replace("B-ORG", "S-ORG").replace("I-PER", "E-PER").replace("B-LOC", "S-LOC"),
        "BILOU": PLAIN.replace("B-ORG", "U-ORG").replace("I-PER", "L-PER").replace("B-LOC", "U-LOC"),
        "types alone": (PLAIN.replace("B-", "").replace("I-", "") + "\n" + "x O\n" * 9),
        "tag first": "\n".join(" ".join(line.split(" ")[::-1]) for line in PLAIN.split("\n")),
        "numbered": "\n".join(f"{i} {line}" if line else "" for i, line in enumerate(PLAIN.splitlines(), 1)),
        "more columns": PLAIN.replace(" ", " NNP I-NP "),
        "tags in the middle": "\n".join(
            f"{i}\t{x.replace(' ', chr(9))}\t-\tann" if x else "" for i, x in enumerate(PLAIN.splitlines())
        ),
        "phrases last": PLAIN.replace("\n", " I-NP\n").replace("\n I-NP", "\n"),
        "a space as a word": PLAIN.replace(" ", "\t").replace("rejects", " \tO\nrejects"),
    }.items(),
    ids=lambda case: case[0],
)
def test_the_sentences_are_the_same_however_they_are_saved(text: tuple[str, str]) -> None:
    assert parse(text[1])[:2] == SENTENCES
    assert words(text[1])[:2] == [sentence.words for sentence in SENTENCES]


def test_of_nested_entities_the_outer_ones_are_read_unless_others_are_named(capsys: pytest.CaptureFixture[str]) -> None:
    assert parse(NESTED)[0].tags == ("B-ORG", "I-ORG", "I-ORG")
    assert (
        "(word='column 2', tag='column 3'); --use can name another column, such as 'column 4'"
        in capsys.readouterr().err
    )
    assert parse(NESTED, Choices({"tag": "4"}))[0].tags == ("O", "O", "B-LOC")
    assert parse(NESTED, NONE.after({"tag": "column 4"}))[0].tags == ("O", "O", "B-LOC")
    with pytest.raises(DataError, match="x has 4 columns, and none is '5'"):
        parse(NESTED, Choices({"tag": "5"}))


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", r"x has no words"),
        ("Berlin\nis\n", r"x, line 1: expected a word and its tag, separated by a tab or a space, found 'Berlin'"),
        (PLAIN.replace("Peter B-PER", "Peter"), r"x, line 5: found 1 columns, the other lines have 2"),
        (PLAIN.replace(" ", " NNP ").replace("USA NNP", "USA"), r"x, line 7: found 2 columns, the other lines have 3"),
        (PLAIN.replace("rejects O", "rejects 0"), r"x, line 2: expected a tag in column 2, .* found '0'"),
        (PLAIN.replace(" ", " I-VP ").replace("B-ORG", "ORG"), r"x, line 1: expected a tag in column 3"),
        (PLAIN.replace("#", "#tag").replace("#tag O", "#tag"), r"x, line 3: found 1 columns"),
        ("EU NNP\nrejects VBZ\ncalls NNS\n", r"x, line 1: expected a tag in column 2, .* found 'NNP'"),
    ],
)
def test_a_wrong_line_is_named_with_its_cause(text: str, message: str) -> None:
    with pytest.raises(DataError, match=message):
        parse(text)


def test_words_can_contain_unusual_spaces() -> None:
    text = "New\u00a0York\tB-LOC\nLos Angeles\tB-LOC\nline\u2028break\tO\n"
    assert parse(text)[0].words == ("New\u00a0York", "Los Angeles", "line\u2028break")


@given(st.lists(st.sampled_from(["O", "B-a", "I-a", "B-b", "I-b"]), max_size=12))
def test_iob2_stays_the_same_once_it_is_valid(tags: list[str]) -> None:
    once = list(conll.to_iob2(tags))
    assert list(conll.to_iob2(once)) == once
    assert [tag == "O" for tag in once] == [tag == "O" for tag in tags]


@given(st.text(alphabet="aB#-O \t\r\n=", max_size=40))
def test_fuzz_any_text_gives_tagged_sentences_or_an_error(text: str) -> None:
    try:
        sentences = parse(text)
    except DataError:
        return
    assert all(len(s.words) == len(s.tags) > 0 and all(s.words) for s in sentences)


@pytest.mark.parametrize(
    "text",
    ["Peter lives in New-York.\nWho?\n", "Peter\nlives\nin\nNew-York\n.\n\nWho\n?\n", PLAIN and "Peter\tO\nlives\tO\n"],
)
def test_words_for_predictions_come_from_columns_or_from_text(text: str) -> None:
    whole = [("Peter", "lives", "in", "New-York", "."), ("Who", "?")]
    found = words(text)
    assert found == (whole if "Who" in text else [("Peter", "lives")])


def test_a_tab_or_equal_lengths_do_not_make_sentences_columns() -> None:
    assert words("Peter lives here\n\tHe is at home\n") == [
        ("Peter", "lives", "here"),
        ("He", "is", "at", "home"),
    ]
    assert words("1\tPeter\n2\tcalls\n") == [("Peter", "calls")]
    assert words("Call Peter Smith\n" * 6) == [("Call", "Peter", "Smith")] * 6
    assert words("Peter NNP I-NP\ncalls VBZ B-VP\n. . O\n" * 2) == [("Peter", "calls", ".") * 2]
