"""Programs that import a module by its earlier name go on working."""

from __future__ import annotations

import pickle
from importlib import import_module

import pytest

import crdtpubsub
from crdtpubsub.moved import MOVED


@pytest.mark.parametrize("old", MOVED)
def test_earlier_module_name_is_the_same_module(old: str) -> None:
    module = import_module(f"crdtpubsub.{old}")
    assert module is import_module(f"crdtpubsub.{MOVED[old]}")
    if "." not in old:
        assert getattr(crdtpubsub, old) is module


def test_a_pickle_of_an_earlier_version_is_read() -> None:
    pickled = b"ccrdtpubsub.views\nAddress\n."
    assert pickle.loads(pickled) is crdtpubsub.Address


def test_public_class_that_left_its_module_is_still_found_there() -> None:
    assert import_module("crdtpubsub.waiting").Events is crdtpubsub.Events
