//! Token bucket for rate limits.

use crate::Millis;

/// A token bucket that holds at most the tokens of one second.
///
/// Tokens are counted in thousandths, so that each millisecond adds a whole number.
#[derive(Clone, Debug)]
pub struct TokenBucket {
    per_second: u64,
    thousandths: u64,
    at: Millis,
}

const TOKEN: u64 = 1000;

impl TokenBucket {
    /// Creates a full bucket that gains `per_second` tokens per second, at least 1.
    pub fn new(per_second: u32) -> Self {
        let per_second = u64::from(per_second.max(1));
        Self { per_second, thousandths: per_second * TOKEN, at: Millis::ZERO }
    }

    /// Returns the number of available tokens.
    pub fn available(&mut self, now: Millis) -> usize {
        self.thousandths = self.thousandths_at(now);
        self.at = self.at.max(now);
        (self.thousandths / TOKEN) as usize
    }

    /// Removes `count` tokens. If fewer are available, the bucket is empty afterwards.
    pub fn spend(&mut self, count: usize) {
        self.thousandths = self.thousandths.saturating_sub((count as u64).saturating_mul(TOKEN));
    }

    /// The earliest time from `now` on at which a token is available.
    pub fn ready_at(&self, now: Millis) -> Millis {
        let missing = TOKEN.saturating_sub(self.thousandths_at(now));
        now.saturating_add(Millis(missing.div_ceil(self.per_second)))
    }

    fn thousandths_at(&self, now: Millis) -> u64 {
        let gained = now.saturating_sub(self.at).0.saturating_mul(self.per_second);
        self.thousandths.saturating_add(gained).min(self.per_second * TOKEN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gives_the_tokens_of_a_second_and_then_one_by_one() {
        let mut bucket = TokenBucket::new(10);
        assert_eq!((bucket.available(Millis(5)), bucket.ready_at(Millis(5))), (10, Millis(5)));
        bucket.spend(10);
        assert_eq!((bucket.available(Millis(5)), bucket.ready_at(Millis(5))), (0, Millis(105)));
        assert_eq!((bucket.available(Millis(104)), bucket.ready_at(Millis(104))), (0, Millis(105)));
        assert_eq!(bucket.available(Millis(105)), 1);
        assert_eq!(bucket.available(Millis(60_000)), 10, "at most the tokens of one second");
        bucket.spend(20);
        assert_eq!(bucket.available(Millis(1)), 0, "time that goes back adds nothing");
        assert_eq!(bucket.available(Millis(60_100)), 1, "spending too much leaves no debt");
    }
}
