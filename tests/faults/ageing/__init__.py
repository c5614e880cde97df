"""Tests in which days pass for real brokers."""

import pytest

pytest.register_assert_rewrite("tests.faults.ageing.shop")
