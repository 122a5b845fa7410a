//! A Zipf distribution over partitions.

use std::sync::Arc;

/// Beyond this, partition 1 gets nearly everything.
const EXPONENT_MAX: f64 = 10.0;

/// Parses the value of `--skew`.
pub fn parse_exponent(text: &str) -> Result<f64, String> {
    let exponent = text.trim().parse().ok().filter(|exponent| (0.0..=EXPONENT_MAX).contains(exponent));
    exponent.ok_or_else(|| format!("give a number from 0 (even) to {EXPONENT_MAX}, such as 1.2"))
}

/// Chooses partition n in proportion to 1 / n^exponent. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Skew {
    /// The sum of the weights up to each partition. Index 0 is partition 1.
    cumulative: Arc<[f64]>,
}

impl Skew {
    pub fn new(exponent: f64, partitions: u32) -> Self {
        let cumulative = (1..=partitions).scan(0.0, |sum, n| {
            *sum += f64::from(n).powf(-exponent);
            Some(*sum)
        });
        Self { cumulative: cumulative.collect() }
    }

    /// The index of a random partition.
    pub fn choose(&self) -> usize {
        self.at(rand::random())
    }

    /// The index at a quantile from 0 to 1.
    fn at(&self, quantile: f64) -> usize {
        let Some((total, others)) = self.cumulative.split_last() else { return 0 };
        others.partition_point(|sum| *sum <= quantile * total)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_follow_the_exponent() {
        let table = [(0.0, [300, 300, 300, 300]), (1.0, [576, 288, 192, 144]), (10.0, [1199, 1, 0, 0])];
        for (exponent, expected) in table {
            let (skew, mut counts) = (Skew::new(exponent, 4), [0; 4]);
            (0..1200).for_each(|step| counts[skew.at((f64::from(step) + 0.5) / 1200.0)] += 1);
            assert_eq!(counts, expected, "{exponent}");
        }
    }

    #[test]
    fn only_sensible_exponents_are_accepted() {
        assert_eq!(parse_exponent("1.2"), Ok(1.2));
        for bad in ["-1", "11", "NaN", "inf", "zipf", ""] {
            assert!(parse_exponent(bad).is_err(), "{bad}");
        }
    }
}
