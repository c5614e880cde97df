"""Tests of benchmark charts in the terminal."""

from ringlog.tools.bench.plot import Chart, Line, as_text, decades


def test_text_chart_has_distinct_markers_and_axis_labels() -> None:
    lines = [Line("one", [1, 64, 4096], [5, 300, 20_000]), Line("two", [1, 4096], [9, 90_000])]
    drawn = as_text(Chart("Rates", "records per batch", "records/s", lines))
    assert "\x1b" not in drawn
    for text in ("Rates", "* one", "o two", "64", "4,096", "records per batch", "10,000"):
        assert text in drawn


def test_decades_are_the_powers_of_ten_within_the_range() -> None:
    assert decades([0.02, 1, 150]) == [0.1, 1, 10, 100]
    assert decades([1, 10]) == [1, 10]
    assert decades([2, 3]) == []
