"""Runs each Python example of the documents as a program of its own, in an empty directory."""

import importlib.util
import pathlib
import re
import shutil
import subprocess
import sys
import tempfile
import unittest

ROOT = pathlib.Path(__file__).resolve().parents[2]
EXAMPLE = re.compile(r"^```python\n(.*?)^```", re.MULTILINE | re.DOTALL)
EXAMPLE_MAX_S = 300


def run(program: str, directory: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, program]
    return subprocess.run(command, check=False, cwd=directory, capture_output=True, text=True, timeout=EXAMPLE_MAX_S)


class Readme(unittest.TestCase):
    def test_every_example_runs(self):
        for page in ("README.md", "python/README.md", "docs/library/python.md"):
            examples = EXAMPLE.findall((ROOT / page).read_text(encoding="utf-8"))
            self.assertTrue(examples, f"{page} has no Python example")

            for number, code in enumerate(examples, 1):
                with self.subTest(page=page, example=number), tempfile.TemporaryDirectory() as directory:
                    if "import fastapi" in code and not importlib.util.find_spec("fastapi"):
                        self.skipTest("the example needs FastAPI")
                    pathlib.Path(directory, "example.py").write_text(code, encoding="utf-8")
                    done = run("example.py", directory)
                    self.assertEqual(done.returncode, 0, f"{code}\n{done.stderr}")

    def test_the_service_keeps_every_acknowledged_write_when_its_leader_is_killed(self):
        with tempfile.TemporaryDirectory() as directory:
            shutil.copytree(ROOT / "python/examples", directory, dirs_exist_ok=True)
            done = run("drill.py", directory)
        self.assertEqual(done.returncode, 0, done.stderr)
        self.assertRegex(done.stdout, r"killed the leader(?s:.*)both other nodes have all \d+ acknowledged")
