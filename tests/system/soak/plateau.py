"""Decides whether a series has reached a plateau.

The first half of a run is the warm-up, in which caches and histories fill. The rule compares the last two quarters. A leak raises
all three quartiles of the samples. Peaks, the cycles of a collector, and a value that alternates between two levels do not.
The rule misses a steady leak of less than four tolerances in the whole run.
"""

from statistics import median, quantiles

# The tolerance is this part of the level, or the slack of the quantity if that is more.
GROWTH_MAX = 0.03
SAMPLES_PER_QUARTER_MIN = 5


def quarter(samples, duration, number):
    """Returns the values of the pairs (time, value) in a quarter of the run, from 1 to 4."""
    return [value for time, value in samples if number - 1 <= 4 * time / duration < number]


def judge(samples, duration, slack):
    """Returns whether the pairs (time, value) have reached a plateau, and the reason."""
    third = quarter(samples, duration, 3)
    fourth = quarter(samples, duration, 4)
    if min(len(third), len(fourth)) < SAMPLES_PER_QUARTER_MIN:
        return False, f"{len(third)} and {len(fourth)} samples in the last two quarters; each needs {SAMPLES_PER_QUARTER_MIN}"
    if not any(third + fourth):
        return False, "always 0, so the probe sees nothing"
    growth = min(after - before for before, after in zip(quantiles(third), quantiles(fourth)))
    tolerance = max(slack, GROWTH_MAX * median(third))
    return growth <= tolerance, f"{growth:+.1f} at a level of {median(third):.1f}; the tolerance is {tolerance:.1f}"
