"""Computes the growth rate of samples and its confidence interval. Pure."""

import math
from dataclasses import dataclass
from itertools import pairwise
from statistics import fmean

Z = 1.959964  # the two-sided 95 % quantile of the normal distribution
SAMPLES_MIN = 8


@dataclass(slots=True, frozen=True)
class Slope:
    """Growth in percent of the mean per hour, and half the width of the 95 % confidence interval."""

    percent_per_h: float
    half_width: float

    @property
    def at_least(self):
        """The lower bound of the confidence interval."""
        return self.percent_per_h - self.half_width

    def __str__(self):
        return f"{self.percent_per_h:+.1f} ± {self.half_width:.1f} %/h"


def slope(hours, values):
    """Fits a line by least squares. Neighbouring samples of memory are correlated, so the confidence interval uses an
    effective number of samples, from the autocorrelation of the residuals. Raises ValueError for fewer than
    SAMPLES_MIN."""
    count = len(values)
    if count < SAMPLES_MIN or len(hours) != count:
        raise ValueError(f"{count} samples are too few for a slope")
    mean_hour, mean = fmean(hours), fmean(values)
    spread = sum((hour - mean_hour) ** 2 for hour in hours)
    gradient = sum((hour - mean_hour) * (value - mean) for hour, value in zip(hours, values)) / spread
    residuals = [value - mean - gradient * (hour - mean_hour) for hour, value in zip(hours, values)]
    squares = sum(residual**2 for residual in residuals)
    if squares < 1e-18 * max(mean**2, 1.0) * count:
        return Slope(100 * gradient / mean, 0.0)
    correlation = max(0.0, sum(a * b for a, b in pairwise(residuals)) / squares)
    independent = max(3.0, count * (1 - correlation) / (1 + correlation))
    # The standard error of the slope, with the effective number of samples.
    error = math.sqrt(squares / (independent - 2) / spread * count / independent)
    return Slope(100 * gradient / mean, 100 * quantile(independent - 2) * error / mean)


def quantile(freedom):
    """Returns the two-sided 95 % quantile of Student's t distribution, by the Cornish-Fisher expansion. The error is
    below 4 % from 3 degrees of freedom on."""
    return Z + (Z**3 + Z) / (4 * freedom) + (5 * Z**5 + 16 * Z**3 + 3 * Z) / (96 * freedom**2)
