"""tests/tools/install.sh: a suite never runs on an older Python than it is written for."""

from typing import ClassVar

from stand_ins import ROOT, ScriptTest


class InstallPython(ScriptTest):
    system = ("mkdir", "rm", "sort", "touch")
    stand_ins: ClassVar[dict[str, str]] = {"micromamba": 'mkdir -p "$4"', "python3": 'echo "$VERSION"'}

    def installs(self, fails: str = "", **variables: str) -> bool:
        self.script = str(self.bin / "bash")
        tools = self.bin.parent / f"tools-{variables['VERSION']}"
        command = f"source {ROOT}/tests/tools/install.sh && install_python3"
        self.assert_done(self.run_script("-c", command, fails=fails, tools=str(tools), **variables))
        return any(call.endswith(" python=3.15") for call in self.made_calls())

    def test_the_installed_one_is_used_if_it_is_new_enough(self) -> None:
        for version in ("3.15.0", "3.16.1"):
            self.assertFalse(self.installs(VERSION=version), version)

    def test_an_older_or_incomplete_one_is_replaced(self) -> None:
        for version in ("3.9.2", "3.14.9"):
            self.assertTrue(self.installs(VERSION=version), version)
        self.assertTrue(self.installs(fails="python3", VERSION="3.15.0"))
