//! Cache of compiled patterns.

use std::{collections::BTreeMap, mem, sync::Arc};

use super::{BoundedRegex, re2::CompiledPattern};

/// Approximate maximum size of a cache in bytes. This is enough for about 48,000 patterns. Further patterns
/// are compiled at each use, which takes about 50 µs.
pub const COMPILED_BYTES_MAX: usize = 256 << 20;
/// Size of an entry in bytes, without its text and the size that the regex engine reports. Measured.
const ENTRY_BYTES: usize = 4096;
/// Number of lookups between two searches for unused entries, as a multiple of the number of entries.
const SWEEP_FACTOR: usize = 4;

/// A compiled pattern; `None` if this version cannot compile it.
type Compiled = Option<Arc<CompiledPattern>>;

/// Cache of compiled patterns. Equal patterns are compiled once, at their first use.
///
/// A full cache drops only the patterns that were not used for some time, and accepts no new ones while there
/// are none. The allocator uses all patterns in turn. If new patterns replaced the least recently used ones,
/// each pattern would be dropped shortly before its next use.
#[derive(Clone, Debug)]
pub struct PatternCache {
    bytes_max: usize,
    entries: BTreeMap<BoundedRegex, Entry>,
    bytes: usize,
    /// Number of lookups since the last search for unused entries.
    lookups: usize,
}

#[derive(Clone, Debug)]
struct Entry {
    compiled: Compiled,
    bytes: usize,
    /// True if the pattern was used since the last search for unused entries.
    is_used: bool,
}

impl Default for PatternCache {
    fn default() -> Self {
        Self::bounded(COMPILED_BYTES_MAX)
    }
}

impl PatternCache {
    fn bounded(bytes_max: usize) -> Self {
        Self { bytes_max, entries: BTreeMap::new(), bytes: 0, lookups: 0 }
    }

    /// Returns the compiled pattern and compiles it if necessary; `None` if this version cannot compile it.
    pub fn get(&mut self, pattern: &BoundedRegex) -> Compiled {
        self.lookups += 1;
        if let Some(known) = self.entries.get_mut(pattern) {
            known.is_used = true;
            return known.compiled.clone();
        }
        let compiled = CompiledPattern::new(pattern.as_str()).ok().map(Arc::new);
        let engine_bytes = compiled.as_ref().map_or(0, |compiled| compiled.bytes());
        let bytes = ENTRY_BYTES + pattern.as_str().len() + engine_bytes;
        if self.bytes + bytes > self.bytes_max && self.lookups > SWEEP_FACTOR * self.entries.len() {
            self.drop_unused();
        }
        if self.bytes + bytes <= self.bytes_max {
            self.bytes += bytes;
            self.entries.insert(pattern.clone(), Entry { compiled: compiled.clone(), bytes, is_used: true });
        }
        compiled
    }

    /// Drops the patterns that were not used since the last call.
    fn drop_unused(&mut self) {
        self.lookups = 0;
        self.entries.retain(|_, entry| mem::take(&mut entry.is_used));
        self.bytes = self.entries.values().map(|entry| entry.bytes).sum();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pattern(number: usize) -> BoundedRegex {
        BoundedRegex::stored(format!("(rack|row)-{number}-[a-z]{{9}}"))
    }

    /// Uses each pattern once, and returns how many were compiled before.
    fn use_all(cache: &mut PatternCache, patterns: std::ops::Range<usize>) -> usize {
        let is_known = |number| {
            let is_known = cache.entries.contains_key(&pattern(number));
            assert!(
                cache.get(&pattern(number)).expect("it compiles").matches(&format!("row-{number}-abcdefghi"))
            );
            is_known
        };
        patterns.map(is_known).filter(|is_known| *is_known).count()
    }

    #[test]
    fn equal_patterns_are_compiled_once_and_cache_size_is_bounded() {
        const ENTRIES: usize = 32;
        let mut cache = PatternCache::bounded(ENTRIES * 6000);
        let first = cache.get(&pattern(0)).expect("it compiles");
        assert!(Arc::ptr_eq(&first, &cache.get(&pattern(0)).expect("it compiles")));
        assert!(first.bytes() < 2048, "{} bytes", first.bytes());
        use_all(&mut cache, 0..4 * ENTRIES);
        let held = cache.entries.len();
        assert!((ENTRIES..2 * ENTRIES).contains(&held), "{held} entries");
        // More patterns than fit are used in turn.
        for _ in 0..10 {
            assert_eq!(use_all(&mut cache, 0..2 * held), held);
        }
        // Other patterns replace those that are not used any more.
        for _ in 0..30 {
            use_all(&mut cache, 1000..1000 + held / 2);
        }
        assert_eq!(use_all(&mut cache, 1000..1000 + held / 2), held / 2);
    }

    #[test]
    #[ignore = "slow"]
    fn ten_thousand_patterns_stay_compiled() {
        let mut cache = PatternCache::default();
        assert_eq!(use_all(&mut cache, 0..10_000), 0);
        assert_eq!(use_all(&mut cache, 0..10_000), 10_000);
    }
}
