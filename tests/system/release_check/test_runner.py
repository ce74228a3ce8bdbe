"""Tests that the release check resumes, and reports only what has run."""

import contextlib
import io
import re
import signal
import sys
import tempfile
import unittest
from pathlib import Path

from .journal import Journal
from .parts import PARTS, Lane, Part, divided, shortened
from .runner import run


class RunnerTest(unittest.TestCase):
    def setUp(self) -> None:
        # In a background job, the parts would otherwise inherit an ignored signal.
        signal.signal(signal.SIGINT, signal.default_int_handler)
        self.directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.enterContext(contextlib.chdir(self.directory))
        self.enterContext(contextlib.redirect_stdout(io.StringIO()))

    def test_failed_build_holds_back_only_the_parts_that_need_it(self) -> None:
        build, other = Part("build", Lane.BATCH, "false", None), Part("other", Lane.TIMED, "true", None)
        user = Part("user", Lane.TIMED, "true")
        journal = Journal(self.directory, "a", [build, user, other])
        self.assertFalse(run([user, other], journal, lambda: None))
        results = [journal.result(part).split(" in ")[0] for part in journal.parts]
        self.assertEqual(results, ["FAILED", "not run", "passed"])
        self.assertEqual(Journal(self.directory, "b", journal.parts, ["a"]).open_parts(), ["build", "user"])

    def test_interruption_keeps_only_finished_results(self) -> None:
        parts = [Part(name, Lane.TIMED, f"touch {name}", None) for name in ("first", "second")]
        parts.append(Part("endless", Lane.SERVERS, "sleep 1000", None))
        journal = Journal(self.directory, "a", parts)
        with self.assertRaises(SystemExit):
            run(parts, journal, lambda: sys.exit() if Path("second").exists() else None)
        self.assertEqual([run.part for run in Journal(self.directory, "a", parts).runs], ["first"])

    def test_pass_counts_for_one_commit_and_shows_earlier_failures(self) -> None:
        part = Part("flaky", Lane.TIMED, "! mkdir once", None)
        outcomes = [run([part], Journal(self.directory, "a", [part]), lambda: None) for _ in range(2)]
        self.assertEqual(outcomes, [False, True])
        self.assertEqual(Journal(self.directory, "unrelated", [part]).open_parts(), ["flaky"])
        later = Journal(self.directory, "b", [part], ["a"])
        self.assertFalse(later.has_passed(part))
        self.assertRegex(later.result(part), r"^passed in \d+ s on a; earlier failures: 1$")

    def test_long_tests_get_a_length_only_in_a_short_run(self) -> None:
        self.assertEqual([part.name for part in PARTS if re.search(r"test-long \w+ \d", part.command)], [])
        kill = next(part for part in PARTS if part.name == "kill")
        self.assertEqual(shortened(kill).command, "scripts/test-long kill 30")

    def test_shares_make_the_default_length_with_different_seeds(self) -> None:
        script = (Path(__file__).parents[3] / "scripts/test-long").read_text()
        defaults = dict(re.findall(r"^#   (\w+) .*\((\d+)", script, re.MULTILINE))
        for part in [part for part in PARTS if part.shares]:
            lengths = [int(share.command.split()[-1]) for share in divided(part)]
            self.assertEqual(sum(lengths), int(defaults[part.name]), part.name)
        second = divided(next(part for part in PARTS if part.name == "sim"))[1]
        self.assertEqual(second.command, "TIDEMARK_SIM_SEED=12501 scripts/test-long sim 2500")

    def test_every_long_test_is_a_part(self) -> None:
        script = (Path(__file__).parents[3] / "scripts/test-long").read_text()
        used = re.findall(r"test-long (\w+)", " ".join(part.command for part in PARTS))
        self.assertEqual(set(used), set(re.findall(r"^part_(\w+)", script, re.MULTILINE)))

    def test_every_long_test_runs_each_night(self) -> None:
        root = Path(__file__).parents[3]
        parts = re.findall(r"^part_(\w+)", (root / "scripts/test-long").read_text(), re.MULTILINE)
        workflow = (root / ".github/workflows/nightly.yml").read_text()
        scheduled = re.findall(r"(\w+),", workflow.split("part: [")[1].split("]")[0])
        self.assertEqual(set(parts), {*scheduled, *re.findall(r"run: scripts/test-long (\w+)", workflow)})
