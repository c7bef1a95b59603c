"""Parameters whose cases CI leaves to ``make test-long``."""

import pytest


def long_cases(*values):
    return [pytest.param(each, marks=pytest.mark.long) for each in values]
