"""Any text can be encoded as a channel name, and short texts can be decoded again."""

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from crdtpubsub import InvalidNameError
from crdtpubsub.names import NAME_BYTES_MAX, check_channel, quote, unquote

TEXT = st.text(st.characters(codec=None, exclude_categories=()))


@given(TEXT)
@example("")
@example("%")
@example("\ud83d\ude00")  # a pair of surrogates, as JavaScript cuts them
def test_quote_round_trip(text: str) -> None:
    name = quote(text)
    assert check_channel(name) == name
    assert unquote(name) == (name if "%#" in name else text)  # a hash cannot be reversed


@given(TEXT, TEXT)
def test_different_texts_have_different_names(one: str, other: str) -> None:
    assert (quote(one) == quote(other)) == (one == other)
    assert (quote(300 * "x" + one) == quote(300 * "x" + other)) == (one == other)


@pytest.mark.parametrize(
    ("text", "name"),
    [
        ("room 7, Zürich/été", "room 7, Zürich/été"),
        ("", "%"),
        ("50%\n*", "50%25%0A%2A"),
        ("\x85\udc80", "%C2%85%ED%B2%80"),
        (255 * "x", 255 * "x"),
        (
            256 * "x",
            189 * "x" + "%#85e62acd750c4eb56b7b6a1d66dca5bfaac5f062608a1a893410d0288936c09a",
        ),
    ],
    ids=["plain", "empty", "escaped", "unprintable", "longest", "hashed"],
)
def test_names_never_change(text: str, name: str) -> None:
    """Nodes of two releases mean the same channel."""
    assert quote(text) == name


@pytest.mark.parametrize("text", ["é" * 400, "\n" * 400, "a" + "😀" * 400])
def test_long_text_keeps_its_beginning(text: str) -> None:
    name = quote(text)
    assert check_channel(name) == name
    assert len(name.encode()) <= NAME_BYTES_MAX
    assert name.startswith(quote(text[:40]))
    assert unquote(name) == name


@pytest.mark.parametrize("name", ["50%", "%FF", "%zz", "a%C3"])
def test_unquoted_names_are_left_alone(name: str) -> None:
    assert unquote(name) == name


def test_only_text_has_a_name() -> None:
    for function in (quote, unquote):
        with pytest.raises(InvalidNameError, match="must be a str, not int"):
            function(7)
