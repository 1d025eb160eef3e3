"""Tests the observer's verdicts. A round has a letter for each member."""

import unittest

from outages import Outages, Seen

LETTERS = {"-": Seen.SILENT, "?": Seen.WITHOUT_LEADER, "L": Seen.WITH_LEADER}


def most_down(rounds):
    outages = Outages()
    return max(len(outages.record(dict(zip("abc", map(LETTERS.get, seen))))) for seen in rounds.split())


class MostDown(unittest.TestCase):
    def test_a_handover_is_no_outage(self):
        self.assertEqual(most_down("LLL ??L LLL"), 0)

    def test_in_an_election_only_the_lost_leader_is_down(self):
        self.assertEqual(most_down("LLL LL- ??- ??- LL-"), 1)

    def test_one_round_can_see_the_end_of_one_outage_and_the_start_of_the_next(self):
        self.assertEqual(most_down("-LL -L- LL-"), 1)

    def test_overlapping_outages_count(self):
        self.assertEqual(most_down("-LL -L- -?- LLL"), 2)

    def test_a_restarted_member_is_down_until_it_knows_a_leader(self):
        self.assertEqual(most_down("-LL ?LL ?L- ?L-"), 2)
