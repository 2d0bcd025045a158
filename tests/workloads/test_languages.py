"""Text without spaces, and tables as the spreadsheets of other countries save them."""

from __future__ import annotations

from pathlib import Path

import pytest

from stretto.errors import DataError
from stretto.workloads import text
from stretto.workloads.readers import conll, texts
from stretto.workloads.readers.choices import Choices
from stretto.workloads.readers.encodings import reading_as
from stretto.workloads.readers.files import decode
from stretto.workloads.readers.words import describe_division, divide

TABLES = {
    "gbk": "这个产品的质量很好，我们一家人都在使用,好评\n服务不好，等了一个星期也没有发货,差评\n"
    "中国的大城市可以送到家,其他\n",
    "cp950": "這個產品的品質很好，我們一家人都在使用,好評\n服務不好，等了一個星期也沒有出貨,負評\n"
    "在這裏可以用現金付款,其他\n",
    "cp932": "この商品はとても使いやすいです①,良い\n一週間待っても届きませんでした～,悪い\n",
    "euc_jp": "この商品はとても使いやすいです,良い\n一週間待っても届きませんでした,悪い\n",
    "cp949": "이 제품은 품질이 좋고 사용하기 편합니다,긍정\n일주일을 기다려도 배송이 되지 않았습니다,부정\n",
}


@pytest.mark.parametrize("encoding", TABLES)
def test_the_encodings_of_east_asia_are_read(encoding: str) -> None:
    assert decode(TABLES[encoding].encode(encoding), "x.csv") == TABLES[encoding]


def test_few_characters_among_tags_and_numbers_are_enough() -> None:
    tagged = "".join(f"{character} B-LOC\n" for character in TABLES["gbk"].replace("\n", "") * 3)
    late = "where is my card,other\n" * 20_000 + TABLES["gbk"] + "好😀,好评\n"
    weather = "2024-01-01,北京,晴,12.5\n2024-01-02,上海,阴,3\n" * 100
    for table in (tagged, late, weather):
        assert decode(table.encode("gb18030"), "x.txt") == table


@pytest.mark.parametrize(
    ("encoding", "table"),
    [
        ("gbk", "great product works well,是\nit broke in a week,否\n"),
        ("cp1251", "Очень хороший товар, доставили быстро и без проблем\n"),
        ("cp1252", "don\u2019t buy at this café,bad\n"),
    ],
)
def test_an_encoding_that_is_not_certain_is_asked_for(encoding: str, table: str) -> None:
    content = (table * 20).encode(encoding)
    with pytest.raises(DataError, match=r"x.csv, line 1: this is not UTF-8, .* not certain; .* --encoding"):
        decode(content, "x.csv")
    with reading_as(encoding):
        assert decode(content, "x.csv") == table * 20


def test_a_named_encoding_that_does_not_fit_is_an_error() -> None:
    with reading_as("gbk"), pytest.raises(DataError, match=r"x.csv, line 2: this is not gbk"):
        decode(b"text\ncaf\xe9\n", "x.csv")


@pytest.mark.parametrize("content", [TABLES["gbk"].encode()[:-2], TABLES["gbk"].encode("gbk") + "质量很好\n".encode()])
def test_a_file_that_is_partly_utf8_is_not_read_as_something_else(content: bytes) -> None:
    with pytest.raises(DataError, match="unlike other text"):
        decode(content, "x.csv")


@pytest.mark.parametrize(
    ("trained", "given", "expected"),
    [
        ("他 在 上 海", "他在上海。\n你好", "他 在 上 海 。|你 好"),
        ("他 在 上 海", "他\n在\n\n上\n海", "他 在|上 海"),
        ("他 在 I B M", "他\tPN\n在\tVV", "他 在"),
        ("他 在 I B M", "在IBM工作", "在 I B M 工 作"),
        ("他 在 IBM", "在IBM工作", "在 IBM 工 作"),
        ("他 在 上 海", "你好 上海\n" * 5, "|".join(["你 好 上 海"] * 5)),
        ("他 在 上海 工作", "他在上海工作。", "他 在 上海 工作 。"),
        ("他 在 上海 工作", "他 在 北京 工作", "他 在 北京 工作"),
        ("他 在 上海 工作", "他\n在\n北京\n工作", "他 在 北京 工作"),
        ("他 在 上海 工作", "张三 访问 杭州", "张三 访问 杭州"),
        ("서 울 에 서", "서울에 간다", "서 울 에 간 다"),
        ("ฉัน อยู่ กรุงเทพ", "ฉันอยู่กรุงเทพ", "ฉัน อยู่ กรุงเทพ"),
        ("भारत में", "वह भारत में है", "वह भारत में है"),
    ],
)
def test_sentences_are_divided_like_the_training_data(trained: str, given: str, expected: str) -> None:
    of_earlier_version = {"words": trained.split()}
    for metadata in (describe_division(trained.split()), of_earlier_version):
        sentences = conll.parse_untagged(given, "x", Choices({}, metadata)).named_rows()
        assert "|".join(" ".join(row["word"] for row in rows) for rows in sentences) == expected


@pytest.mark.parametrize("given", ["张三 在 上海 工作", "张三\n在\n上海\n工作"])
def test_a_pretrained_tagger_of_an_earlier_version_keeps_the_words_that_it_is_given(given: str) -> None:
    (rows,) = conll.parse_untagged(given, "x", Choices({}, {"types": ["LOC"]})).named_rows()
    assert [row["word"] for row in rows] == given.split()


def test_a_classifier_of_an_earlier_version_resumes_with_its_own_words(tmp_path: Path) -> None:
    (path := tmp_path / "x.csv").write_text("text,label\n" + "5星好评,a\n1星差评,b\n" * 5)
    for trained, expected in (({}, " 5 星 好 评 "), ({"classes": ["a", "b"]}, " 5星好评 ")):
        inputs = text.load(path, Choices({}, trained)).inputs
        assert inputs is not None and "".join(map(chr, next(inputs.batches(1))[0].tolist())) == expected


@pytest.mark.parametrize(
    ("row", "is_sample"),
    [
        *(
            (row, False)
            for row in ("text,label", "\ufeffText,Label", "review,stars", "Total:,24", "合计,8条", "8,Grand Total")
        ),
        *((row, False) for row in ("汇总,30", "好评 汇总,15", "集計,30", "요약,30", "合计,共30条", "Total rows,30")),
        *((row, True) for row in ("total,5", "what is my total,total", "a wrong label,label")),
    ],
)
def test_repeated_headers_and_totals_are_no_classes(tmp_path: Path, row: str, is_sample: bool) -> None:
    (path := tmp_path / "x.csv").write_text("text,label\n" + "good,5\nbad,1\n" * 4 + row)
    assert len(texts.read(path)[0].labels) == 8 + is_sample


def test_the_totals_of_receipts_are_a_class_in_training_and_in_testing(tmp_path: Path) -> None:
    for name, receipts in (("train", 5), ("test", 1)):
        (tmp_path / f"{name}.csv").write_text("text,label\n" + "Aldi,shop\nmilk,item\n$12.50,total\n" * receipts)
    train, test, _ = texts.read(tmp_path)
    assert test is not None and (train.labels.count("total"), test.labels.count("total")) == (5, 1)


def test_a_label_in_full_width_is_the_same_class(tmp_path: Path) -> None:
    (path := tmp_path / "x.csv").write_text("text,label\ngood,5\nfine,5\nbad,1\ngreat,５\n")
    assert set(texts.read(path)[0].labels) == {"1", "5"}


@pytest.mark.parametrize("header", ["评论,标签", "Feedback,Mood", "\ufeffFeedback,Mood"])
def test_a_repeated_header_with_unusual_names_is_no_class(tmp_path: Path, header: str) -> None:
    (path := tmp_path / "x.csv").write_text(f"{header}\ngood,a\nfine,a\nbad,b\npoor,b\n" * 2)
    assert texts.read(path)[0].labels == list("aabb" * 2)


def test_a_first_row_that_repeats_like_the_others_is_data(tmp_path: Path) -> None:
    (path := tmp_path / "x.csv").write_text("good,a\nbad,b\n" * 4)
    assert texts.read(path)[0].labels == list("ab" * 4)


def test_a_single_row_beside_large_classes_is_reported(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    (path := tmp_path / "x.csv").write_text("text,label\n" + "good,a\nbad,b\n" * 10 + "Razem,20")
    texts.read(path)
    assert "only one row, such as '20' for the text 'Razem'" in capfd.readouterr().err


@pytest.mark.parametrize("encoding", ["iso2022_jp", "utf-16", "utf-32"])
def test_escapes_and_marks_tell_the_encoding_of_a_single_word(encoding: str) -> None:
    assert decode("良い".encode(encoding), "x.csv") == "良い"


@pytest.mark.parametrize("other", ["张伟，北京，上海。", "张伟 在 北京 工作"])
def test_a_line_without_spaces_is_divided_beside_divided_ones(other: str) -> None:
    words = ["张伟", "在", "北京", "工作", "。"]
    assert divide([other, "".join(words)], describe_division([*words, "上海"]))[1] == words
