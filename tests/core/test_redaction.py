"""Addresses are shown without their secrets, and so are the messages of clients that quote them."""

from __future__ import annotations

import pytest

from stretto.core.redaction import redact


@pytest.mark.parametrize(
    ("address", "shown"),
    [
        ("ftp://me:hunter2@host:21/run", "ftp://…@host:21/run"),
        ("redis://:hunter2@host/0/clicks", "redis://…@host/0/clicks"),
        ("https://hunter2@host/lines", "https://…@host/lines"),
        ("ftp://me@lab.org:hunter2@host/run", "ftp://…@host/run"),
        ("ftp://me:hun/t?e#r@2@host/run", "ftp://…@host/run"),
        ("ftp://me:hun?ter=2@host/run", "ftp://…@host/run"),
        ("ftp://me:12/hunter2@host/run", "ftp://…@host/run"),
        ("ftp://me:hun@ter/2@host/run", "ftp://…@host/run"),
        ("redis://me:hunter2@[::1]:6379/clicks?db=3", "redis://…@[::1]:6379/clicks?…"),
        ("kafka://a:9092,b:9092/clicks?sasl.password=hun@ter2", "kafka://a:9092,b:9092/clicks?…"),
        ("https://host/lines?X-Amz-Signature=hunter2&x=1", "https://host/lines?…"),
        ("zip://run::ftp://me:hunter2@host/a.zip", "zip://run::ftp://…@host/a.zip"),
        ("simplecache::ftp://me:hunter2@host/run", "simplecache::ftp://…@host/run"),
        ("s3://bucket/lr=0.1@2", "s3://bucket/lr=0.1@2"),
        ("runs/me:1@2?x", "runs/me:1@2?x"),
    ],
)
def test_an_address_is_shown_without_its_secrets(address: str, shown: str) -> None:
    assert redact(address) == shown
    assert redact(address, f"cannot open {address}: refused") == f"cannot open {shown}: refused"


@pytest.mark.parametrize(
    ("address", "text", "shown"),
    [
        ("ftp://me:hunter%402@host", "wrong password hunter@2", "wrong password …"),
        ("ftp://me:hunter/2@host", "the port 'hunter' is no number", "the port '…' is no number"),
        ("redis://host/clicks?db=333&password=hunter2", "hunter2 is wrong for 333", "… is wrong for 333"),
    ],
)
def test_a_message_that_quotes_a_secret_alone_is_shown_without_it(address: str, text: str, shown: str) -> None:
    assert redact(address, text) == shown
