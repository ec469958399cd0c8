"""The tests of streams do not depend on the speed of the machine."""

import pytest

from tests.streams.helpers import WAIT_S


@pytest.fixture(autouse=True)
def _patient_hand_over(monkeypatch):
    monkeypatch.setattr("crdtpubsub.streams.handover.PATIENCE_S", WAIT_S)
