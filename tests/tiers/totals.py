"""Adds up the results of all lanes."""

from collections import Counter
from dataclasses import dataclass, field
from xml.etree import ElementTree as ET

from tests.tiers.steps import Outcome


@dataclass
class Total:
    passed: int = 0
    failed: int = 0
    skips: Counter[str] = field(default_factory=Counter)  # tests by the message of their skip

    def add(self, outcome: Outcome) -> None:
        """Count the tests of a step.  A step that fails without a failed test counts as one."""
        failed = set()  # A test that also fails in its teardown has two elements.
        results = outcome.step.results
        # An interrupted test has no name.
        cases = ET.parse(results).findall(".//*[@classname]") if outcome.has_results else []
        for case in cases:
            if case.find("failure") is not None or case.find("error") is not None:
                failed.add((case.get("classname"), case.get("name")))
            elif (skip := case.find("skipped")) is not None:
                self.skips[skip.attrib["message"]] += 1
            else:
                self.passed += 1
        if not outcome.passed:
            self.failed += max(len(failed), 1)

    def __str__(self) -> str:
        return f"{self.passed} passed, {self.failed} failed, {self.skips.total()} skipped"
