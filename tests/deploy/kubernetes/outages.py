"""Decides which members are down at the same time, from rounds of status calls.

A round is no snapshot: it asks one member after the other, at addresses that may be stale. A member
counts as down only if two successive rounds find it down, so all that count were down between the two.

During an election or a handover, healthy members know no leader. So a missing leader counts only for a
member that has known none since it last failed to answer: that member is still starting.
"""

from enum import Enum, auto


class Seen(Enum):
    SILENT = auto()
    WITHOUT_LEADER = auto()
    WITH_LEADER = auto()


class Outages:
    def __init__(self) -> None:
        self._down: set[str] = set()

    def record(self, members: dict[str, Seen]) -> set[str]:
        """Records a round, and returns the members that were down between it and the previous one."""
        before = self._down
        self._down = {
            name
            for name, seen in members.items()
            if seen is Seen.SILENT or (seen is Seen.WITHOUT_LEADER and name in before)
        }
        return before & self._down
