"""Tests the plateau rule with synthetic series of two hours."""

import random
import unittest

from plateau import judge

MINUTES = 120


def passes(value_at, slack=0.5, noise=0, minutes=range(MINUTES)):
    generator = random.Random(1)
    times = [minute + part / 4 for minute in minutes for part in range(4)]
    return judge([(time, value_at(time) + generator.uniform(-noise, noise)) for time in times], MINUTES, slack)[0]


class Plateau(unittest.TestCase):
    def test_bounded_use_passes(self):
        self.assertTrue(passes(lambda time: 40, noise=3))
        self.assertTrue(passes(lambda time: 10 + min(time, 60)), "a history that is full after the warm-up")
        self.assertTrue(passes(lambda time: 40 + 5 * (time % 7)), "a collector")
        self.assertTrue(passes(lambda time: 400 if time > 115 else 40), "a peak")
        self.assertTrue(passes(lambda time: 140 if time % 10 < (4 if time < 90 else 6) else 110), "two levels")
        self.assertTrue(passes(lambda time: 200 - time))

    def test_leaks_fail(self):
        self.assertFalse(passes(lambda time: 37 + 16 * time / MINUTES, noise=3))
        self.assertFalse(passes(lambda time: 40 + 5 * (time % 7) + time / 4), "below the cycles of a collector")
        self.assertFalse(passes(lambda time: 5 + time // 10, slack=2), "one container for each fault")
        self.assertFalse(passes(lambda time: 40 + max(0, time - 90)), "a late start")
        self.assertFalse(passes(lambda time: 100 - time if time < 60 else time - 20), "below the peak of the warm-up")

    def test_the_larger_of_slack_and_part_is_tolerated(self):
        for level, step, is_tolerated in [(5, 2, True), (5, 3, False), (1000, 29, True), (1000, 31, False)]:
            self.assertEqual(passes(lambda time, level=level, step=step: level + step * (time >= 90), slack=2), is_tolerated, (level, step))

    def test_a_broken_probe_fails(self):
        self.assertFalse(passes(lambda time: 0))
        self.assertFalse(passes(lambda time: 40, minutes=range(91)))
        self.assertFalse(passes(lambda time: 40, minutes=range(89, MINUTES)))


unittest.main()
