"""Shows that the model rejects each kind of wrong response."""

import unittest

from .model import OPTIONAL, Model, Row, View

SPAN = range(5)
EARLY, LATE, SAME_NODE = View(2, 9), View(2, 10), View(1, 9)
KEPT, OLD, NEW = (1, "1", "kept"), (2, "2", "old"), (2, "2", "new")


class ModelTest(unittest.TestCase):
    def setUp(self) -> None:
        self.model = Model()
        self.model.record({1: "kept", 2: "old", 3: "deleted"}, View(1, 0))
        self.model.record({3: None}, View(1, 0))
        self.model.record({2: "new"}, View(1, 10))
        self.model.record({4: "failed"}, OPTIONAL)

    def test_only_guaranteed_rows_are_accepted(self) -> None:
        def check(view: View, rows: list[Row], is_right: bool) -> None:
            self.assertEqual(not any(self.model.check_rows(SPAN, view, rows)), is_right, rows)

        check(LATE, [KEPT, NEW], True)
        check(LATE, [KEPT, NEW, (4, "4", "failed")], True)
        check(EARLY, [KEPT, OLD], True)
        check(LATE, [KEPT, OLD], False)
        check(SAME_NODE, [KEPT, OLD], False)
        check(EARLY, [KEPT], False)
        check(LATE, [KEPT, KEPT, NEW], False)
        check(LATE, [KEPT, (2, "1", "new")], False)
        check(LATE, [KEPT, NEW, (3, "3", "deleted")], False)
        check(LATE, [KEPT, NEW, (5, "5", "outside")], False)

    def test_a_count_may_include_a_failed_write(self) -> None:
        accepted = [count for count in range(6) if not any(self.model.check_count(SPAN, LATE, count))]
        self.assertEqual(accepted, [2, 3])

    def test_only_exact_aggregates_are_accepted(self) -> None:
        model, windows = Model(), [range(2), range(2, 4), range(4, 6)]
        model.record({0: "-4", 1: "7", 2: None}, View(1, 0))
        model.record({4: "9"}, OPTIONAL)

        def check(rows: list[list[float | None]], is_right: bool) -> None:
            errors = model.check_aggregates(windows, LATE, ["sum", "mean"], rows)
            self.assertEqual(not any(errors), is_right, rows)

        check([[0, 3, 1.5]], True)
        check([[0, 3, 1.5], [4, 9, 9]], True)
        check([], False)
        check([[0, 4, 1.5]], False)
        check([[0, 3, 1]], False)
        check([[0, 3, None]], False)
        check([[0, 3, 1.5], [0, 3, 1.5]], False)
        check([[0, 3, 1.5], [2, 1, 1]], False)
        check([[0, 3, 1.5], [6, 1, 1]], False)
