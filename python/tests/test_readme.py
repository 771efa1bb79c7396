"""Runs each Python example of the READMEs as a program of its own, in an empty directory."""

import pathlib
import re
import subprocess
import sys
import tempfile
import unittest

ROOT = pathlib.Path(__file__).resolve().parents[2]
EXAMPLE = re.compile(r"^```python\n(.*?)^```", re.MULTILINE | re.DOTALL)
EXAMPLE_MAX_S = 300


class Readme(unittest.TestCase):
    def test_every_example_runs(self):
        for page in ("README.md", "python/README.md"):
            examples = EXAMPLE.findall((ROOT / page).read_text(encoding="utf-8"))
            self.assertTrue(examples, f"{page} has no Python example")

            for number, code in enumerate(examples, 1):
                with self.subTest(page=page, example=number), tempfile.TemporaryDirectory() as directory:
                    pathlib.Path(directory, "example.py").write_text(code, encoding="utf-8")
                    command = [sys.executable, "example.py"]
                    done = subprocess.run(
                        command, check=False, cwd=directory, capture_output=True, text=True, timeout=EXAMPLE_MAX_S
                    )
                    self.assertEqual(done.returncode, 0, f"{code}\n{done.stderr}")
