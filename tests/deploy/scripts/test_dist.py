"""packaging/dist and packaging/copy-linked: the files of a release's archive, and the links of its pages. The build is
a stand-in: `make install-test` builds and runs the release itself."""

import pathlib
import re
import subprocess
import tarfile
import tempfile
import unittest
from typing import ClassVar

import test_release_build
from stand_ins import DEADLINE_S, ROOT, ScriptTest

# Inline links, definitions of references, and HTML. The script follows only the first kind.
LINK = re.compile(r"""(?:\]\(|^ {0,3}\[[^\]]+\]: +|<(?:a|img) [^>]*(?:href|src)=["'])([^)"'\s]+)""", re.MULTILINE)


def run(*command: str | pathlib.Path, cwd: pathlib.Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run(command, cwd=cwd, capture_output=True, text=True, timeout=DEADLINE_S, check=False)


def files_in(directory: pathlib.Path) -> set[str]:
    return {str(path.relative_to(directory)) for path in directory.rglob("*") if path.is_symlink() or path.is_file()}


def dead_links(directory: pathlib.Path) -> list[str]:
    """Returns the relative links of the pages in `directory` that lead to nothing in it."""
    dead = []
    for page in sorted(directory.rglob("*.md")):
        for link in LINK.findall(page.read_text()):
            target = (page.parent / link.partition("#")[0]).resolve()
            if ":" not in link and not (target.exists() and target.is_relative_to(directory.resolve())):
                dead.append(f"{page.relative_to(directory)}: {link}")
    return dead


class Dist(ScriptTest):
    script = "packaging/dist"
    system = (
        *test_release_build.ReleaseBuild.system,
        *("find", "git", "grep", "gzip", "mktemp", "mv", "readlink", "sha256sum", "tar", "tee"),
    )
    stand_ins: ClassVar[dict[str, str]] = {
        **test_release_build.ReleaseBuild.stand_ins,
        "cargo": '[[ $1 != pkgid ]] || { echo "path+file:///mokv#1.2.3"; exit; }' + test_release_build.CARGO,
    }

    def test_the_archive_has_the_files_for_users_and_every_link_leads_somewhere(self) -> None:
        output = self.bin.parent
        variables = {"HOME": str(pathlib.Path.home()), "CARGO_TARGET_DIR": str(output), "PGO": "off"}
        self.assert_done(self.run_script(str(output), **variables))
        with tarfile.open(output / "mokv-1.2.3-x86_64-linux.tar.gz") as archive:
            archive.extractall(output, filter="data")
        release = output / "mokv-1.2.3-x86_64-linux"

        tracked = run("git", "ls-files", "deploy", "docs", "examples", "proto", cwd=ROOT).stdout.splitlines()
        self.assertIn("proto/kv.proto", tracked)
        expected = {"mokv", "LICENSE", "README.md", "completions/mokv.bash", "systemd/mokv.service", *tracked}
        self.assertEqual(expected - files_in(release), set())
        self.assertEqual(dead_links(release), [])


class CopyLinked(unittest.TestCase):
    def setUp(self) -> None:
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.sources = pathlib.Path(directory.name) / "sources"
        self.copied = pathlib.Path(directory.name) / "copied"

    def write(self, files: dict[str, str]) -> None:
        for name, text in files.items():
            (self.sources / name).parent.mkdir(parents=True, exist_ok=True)
            (self.sources / name).write_text(text)

    def track(self) -> None:
        for command in (["init"], ["add", "."]):
            self.assertEqual(run("git", *command, cwd=self.sources).returncode, 0)

    def copy(self) -> subprocess.CompletedProcess[str]:
        return run(ROOT / "packaging/copy-linked", self.copied, "docs", cwd=self.sources)

    def assert_copies(self, *names: str) -> None:
        done = self.copy()
        self.assertEqual(done.returncode, 0, done.stderr)
        self.assertEqual(files_in(self.copied), set(names))

    def test_links_are_followed_through_pages_folders_and_symbolic_links(self) -> None:
        linked = {
            "docs/a.md": "[b](../tests/b.md#run-it), [here](#top), [web](https://example.com/x), [m](mailto:a@b)",
            "tests/b.md": '[back](../docs/a.md) and [a folder](../client/ "its title")',
            "client/README.md": "![a picture](../c.png)",
            "c.png": "",
            "proto/kv.proto": "",
        }
        self.write({**linked, "tests/unlinked.md": "[dead](nothing)"})
        (self.sources / "client/proto").symlink_to("../proto")

        for name, prepare in {"without git": lambda: None, "in a checkout": self.track}.items():
            with self.subTest(name):
                self.copied = self.copied.with_name(name)
                prepare()
                self.assert_copies(*linked, "client/proto")
                self.assertEqual(dead_links(self.copied), [])

    def test_untracked_files_stay_out(self) -> None:
        self.write({"docs/a.md": "[examples](../examples)", "examples/main.py": ""})
        self.track()
        self.write({"docs/notes.md": "", "examples/tls/ca.key": ""})
        self.assert_copies("docs/a.md", "examples/main.py")

    def test_a_link_to_a_missing_untracked_or_outside_file_fails_with_its_page(self) -> None:
        self.write({"docs/a.md": "[b](../tests/b.md)", "tests/b.md": ""})
        self.track()
        self.write({"untracked": "", "../outside": ""})

        for path in ("missing", "untracked", "../outside"):
            with self.subTest(path):
                self.write({"tests/b.md": f"[link](../{path})"})
                done = self.copy()
                self.assertEqual(done.returncode, 1)
                self.assertIn(f"tests/b.md names {path}, ", done.stderr)
                self.assertFalse(self.copied.exists())

    def test_the_check_of_the_archive_finds_the_links_that_the_script_does_not_follow(self) -> None:
        self.write({"docs/a.md": '[b]: ../b.md\n<img alt="c" src="../c.png">', "b.md": "", "c.png": ""})
        self.assert_copies("docs/a.md")
        self.assertEqual(dead_links(self.copied), ["docs/a.md: ../b.md", "docs/a.md: ../c.png"])
