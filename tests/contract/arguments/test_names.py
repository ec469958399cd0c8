"""All names follow one rule. Any text can be quoted as a name, and a short one unquoted again."""

import unicodedata

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from crdtpubsub import InvalidNameError
from crdtpubsub.names import (
    check_channel,
    check_client,
    check_group,
    check_label,
    is_name,
    quote,
    unquote,
)

TEXT = st.text(st.characters(codec=None, exclude_categories=()))
CHECKS = [check_channel, check_client, check_group, check_label]


def follows_the_rule(text):
    """Check a name with an independent implementation of the rule."""
    try:
        size = len(text.encode("utf-8"))
    except UnicodeEncodeError:
        return False
    return 1 <= size <= 255 and not any(unicodedata.category(c) == "Cc" for c in text)


@given(st.text(st.characters(), max_size=300))
@example("")
@example("a" * 255)
@example("a" * 256)
@example("a" * 70_000)
@example("ä" * 128)
@example("tab\t")
@example("\x7f")
@example("\x85")
@example("\ud800")
@example("zero\u200bwidth")
@example("\x1b[31m")
def test_names_follow_one_rule(text):
    assert is_name(text) == follows_the_rule(text)
    for check in CHECKS:
        if follows_the_rule(text):
            assert check(text) == text
        else:
            with pytest.raises(InvalidNameError) as caught:
                check(text)
            assert len(str(caught.value)) < 300


@given(TEXT)
@example("")
@example("%")
@example("\ud83d\ude00")  # a pair of surrogates, as JavaScript cuts them
def test_quote_round_trip(text):
    name = quote(text)
    assert check_channel(name) == name
    assert unquote(name) == (name if "%#" in name else text)  # a hash cannot be reversed


@given(TEXT, TEXT)
def test_different_texts_have_different_names(one, other):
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
def test_names_never_change(text, name):
    """Nodes of two releases mean the same channel."""
    assert quote(text) == name


@pytest.mark.parametrize("name", ["50%", "%FF", "%zz", "a%C3"])
def test_unquoted_names_are_left_alone(name):
    assert unquote(name) == name
