//! Cache of serialized fragments for unchanged entities.
//!
//! Most of a long response is identical to the previous one. The state shares its objects through `Arc` and
//! replaces them instead of changing them. The cache holds references to the objects, so an object at the
//! same address is the same object.
//!
//! Lists are cached in groups of items. Whether an item starts a new group depends only on its address. If an
//! item is added, removed or replaced, only its own group changes.

use std::{
    any::Any,
    collections::HashMap,
    io::{self, Write},
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use mesarch_mesos_api::v0::Amounts;
use mesarch_types::resource::Resources;
use parking_lot::Mutex;

use crate::{
    prefetch::TOGETHER,
    response_writer::{EncodedFragment, ResponseWriter},
};

/// Minimum number of items in a group. The rest at the end of a list may be shorter. It is not cached,
/// because every fragment has an overhead.
const GROUP_MIN: usize = 16;
/// Average number of further items until a new group starts, after the group has reached its minimum size.
const GROUP_USUAL: usize = 64;
/// Maximum number of items in a group.
const GROUP_MAX: usize = 8 * GROUP_USUAL;
/// Time after which an unused list is removed from the cache. Metrics collectors usually send a request at
/// least once per minute.
const KEPT_FOR: Duration = Duration::from_secs(90);

/// An item of a cached list. Its JSON must depend only on the item itself.
pub(crate) trait CachedItem: Any + Send + Sync {
    /// Appends the item as JSON.
    ///
    /// # Errors
    /// Returns an error if the item cannot be represented in JSON.
    fn write(&self, out: &mut Vec<u8>) -> io::Result<()>;

    /// Returns the resources that the item uses. They are summed up for the list.
    fn held(&self) -> Option<&Resources> {
        None
    }

    /// Prefetches several items that are written next.
    fn fetch(_group: &[&Arc<Self>]) {}
}

/// Identifies a list.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct ListKey {
    /// Name of the field that contains the list.
    pub(crate) name: &'static str,
    /// Id of the object that contains the list. Empty for lists of the whole cluster.
    pub(crate) of: String,
}

/// Consecutive items and their serialized text.
struct Fragment {
    /// Keeps the items alive, so that their addresses are not reused.
    entities: Vec<Arc<dyn Any + Send + Sync>>,
    /// True for the first group of a list, which has no leading comma.
    leads: bool,
    part: EncodedFragment,
    held: Amounts,
}

/// The groups of a list, by the address of their first item.
type Groups = HashMap<usize, Arc<Fragment>>;

struct List {
    groups: Arc<Groups>,
    used: Instant,
}

/// The cached groups of each list, separate for plain and compressed responses.
#[derive(Default)]
pub(crate) struct FragmentCache(Mutex<HashMap<(ListKey, bool), List>>);

impl FragmentCache {
    fn groups(&self, list: &(ListKey, bool)) -> Arc<Groups> {
        self.0.lock().get(list).map(|list| list.groups.clone()).unwrap_or_default()
    }

    fn keep(&self, list: (ListKey, bool), groups: Groups) {
        let before = if groups.is_empty() {
            self.0.lock().remove(&list)
        } else {
            let kept = List { groups: Arc::new(groups), used: Instant::now() };
            self.0.lock().insert(list, kept)
        };
        // Drop the old groups after releasing the lock, because there may be many.
        drop(before);
    }

    /// Removes lists that were not used for [`KEPT_FOR`].
    fn forget(&self, now: Instant) {
        let old = |_: &(ListKey, bool), list: &mut List| now.saturating_duration_since(list.used) > KEPT_FOR;
        let forgotten: Vec<_> = self.0.lock().extract_if(old).collect();
        drop(forgotten);
    }

    /// Removes unused lists at a regular interval, until the cache is dropped.
    pub(crate) async fn forget_in_time(kept: Weak<Self>) {
        loop {
            tokio::time::sleep(KEPT_FOR / 3).await;
            let Some(kept) = kept.upgrade() else { return };
            kept.forget(Instant::now());
        }
    }
}

/// Writes the items of a list. Returns the sum of their resources.
///
/// # Errors
/// Returns an error if all readers are gone or an item cannot be represented in JSON.
pub(crate) fn write_list<'a, T: CachedItem>(
    sink: &mut ResponseWriter,
    place: ListKey,
    entities: impl Iterator<Item = &'a Arc<T>>,
) -> io::Result<Amounts> {
    let list = (place, sink.compresses());
    let kept = sink.fragments();
    let mut next = Groups::new();
    let before = kept.groups(&list);
    let mut held = Amounts::default();
    let mut entities = entities.peekable();
    let mut group = Vec::with_capacity(GROUP_MAX);
    let mut text = Vec::new();
    let mut leads = true;
    let mut length = 0;
    while let Some(first) = entities.next() {
        group.clear();
        group.push(first);
        while group.len() < GROUP_MAX
            && let Some(entity) = entities.next_if(|entity| group.len() < GROUP_MIN || !begins(entity))
        {
            group.push(entity);
        }
        if group.len() < GROUP_MIN {
            held.merge(&append(&group, leads, &mut text)?);
            sink.write_all(&text)?;
            text.clear();
        } else {
            let known = before.get(&address(first)).filter(|known| known.is(&group, leads));
            let known = match known {
                Some(known) => known.clone(),
                None => Arc::new(Fragment::new(&group, leads, &mut length, sink)?),
            };
            sink.put(&known.part)?;
            held.merge(&known.held);
            next.insert(address(first), known);
        }
        leads = false;
    }
    kept.keep(list, next);
    Ok(held)
}

impl Fragment {
    /// Serializes a group. `length` is the estimated size of an item, which is updated.
    fn new<T: CachedItem>(
        group: &[&Arc<T>],
        leads: bool,
        length: &mut usize,
        sink: &mut ResponseWriter,
    ) -> io::Result<Self> {
        let mut text = Vec::with_capacity(group.len() * (*length + *length / 16));
        let held = append(group, leads, &mut text)?;
        *length = text.len() / group.len();
        let entities = group.iter().map(|entity| -> Arc<dyn Any + Send + Sync> { (*entity).clone() });
        Ok(Self { entities: entities.collect(), leads, part: sink.part(text)?, held })
    }

    fn is<T>(&self, group: &[&Arc<T>], leads: bool) -> bool {
        let same = |(known, entity): (&Arc<dyn Any + Send + Sync>, &&Arc<T>)| {
            Arc::as_ptr(known).addr() == address(entity)
        };
        self.leads == leads && self.entities.len() == group.len() && self.entities.iter().zip(group).all(same)
    }
}

/// Writes a whole list without caching it.
///
/// # Errors
/// Returns an error if an item cannot be represented in JSON.
pub(crate) fn append_list<T: CachedItem>(entities: &[&Arc<T>], text: &mut Vec<u8>) -> io::Result<Amounts> {
    append(entities, true, text)
}

/// Writes a group. Every item except the first one of its list has a leading comma.
fn append<T: CachedItem>(group: &[&Arc<T>], mut leads: bool, text: &mut Vec<u8>) -> io::Result<Amounts> {
    let mut held = Amounts::default();
    for together in group.chunks(TOGETHER) {
        T::fetch(together);
        for entity in together {
            if !std::mem::take(&mut leads) {
                text.push(b',');
            }
            entity.write(text)?;
            if let Some(resources) = entity.held() {
                held.add(resources);
            }
        }
    }
    Ok(held)
}

fn address<T>(entity: &Arc<T>) -> usize {
    Arc::as_ptr(entity).addr()
}

/// Returns true if the item starts a new group. The result looks random but is always the same for the same
/// item.
fn begins<T>(entity: &Arc<T>) -> bool {
    let mixed = (address(entity) as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
    mixed.is_multiple_of(GROUP_USUAL as u64)
}

#[cfg(test)]
mod tests {
    use std::{
        io::Read,
        sync::atomic::{AtomicUsize, Ordering},
    };

    use mesarch_types::{Role, resource::parse_resources};

    use super::*;
    use crate::response_writer::testing;

    /// An item that counts how often it is serialized.
    struct Item {
        number: usize,
        held: Resources,
        written: Arc<AtomicUsize>,
    }

    impl CachedItem for Item {
        fn write(&self, out: &mut Vec<u8>) -> io::Result<()> {
            self.written.fetch_add(1, Ordering::Relaxed);
            write!(out, "{}", self.number)
        }

        fn held(&self) -> Option<&Resources> {
            Some(&self.held)
        }
    }

    struct It {
        kept: Arc<FragmentCache>,
        items: Vec<Arc<Item>>,
        written: Arc<AtomicUsize>,
        next: usize,
    }

    impl It {
        fn new(count: usize) -> Self {
            let mut it = Self { kept: Arc::default(), items: Vec::new(), written: Arc::default(), next: 0 };
            it.items = (0..count).map(|_| it.item()).collect();
            it
        }

        fn item(&mut self) -> Arc<Item> {
            self.next += 1;
            let held = parse_resources("cpus:1", &Role::any()).expect("good");
            Arc::new(Item { number: self.next, held, written: self.written.clone() })
        }

        /// Checks a whole response. Returns the number of items that were serialized for it.
        async fn answer(&self, wants_gzip: bool) -> usize {
            self.written.store(0, Ordering::Relaxed);
            let (mut sink, reader) = testing::sink(wants_gzip, self.kept.clone());
            sink.write_all(b"[").expect("read");
            let place = ListKey { name: "items", of: String::new() };
            let held = write_list(&mut sink, place, self.items.iter()).expect("read");
            sink.write_all(b"]").expect("read");
            sink.end().expect("read");
            let mut text = testing::read(reader).await.concat();
            if text.first() == Some(&0x1f) {
                let mut plain = Vec::new();
                flate2::read::GzDecoder::new(&text[..]).read_to_end(&mut plain).expect("gzip");
                text = plain;
            }
            let expect: Vec<String> = self.items.iter().map(|item| item.number.to_string()).collect();
            assert!(text == format!("[{}]", expect.join(",")).as_bytes());
            let mut all = Amounts::default();
            for item in &self.items {
                all.add(&item.held);
            }
            assert_eq!(held, all);
            self.written.load(Ordering::Relaxed)
        }
    }

    #[tokio::test]
    async fn unchanged_items_are_serialized_once_per_encoding() {
        let mut it = It::new(20_000);
        for wants_gzip in [false, true] {
            assert_eq!(it.answer(wants_gzip).await, 20_000);
            assert!(it.answer(wants_gzip).await < GROUP_MIN, "only the rest at the end is written again");
        }
        // Replace an item, remove the first one and append a new one.
        it.items[10_000] = it.item();
        it.items.remove(0);
        let last = it.item();
        it.items.push(last);
        for wants_gzip in [false, true] {
            let written = it.answer(wants_gzip).await;
            assert!((2..=8 * GROUP_MAX).contains(&written), "{written}");
        }
    }

    #[tokio::test]
    async fn short_and_shrinking_lists_are_correct() {
        let mut it = It::new(3 * GROUP_MAX);
        for length in [3 * GROUP_MAX, GROUP_MIN, GROUP_MIN - 1, 1, 0] {
            it.items.truncate(length);
            for wants_gzip in [false, true, false, true] {
                it.answer(wants_gzip).await;
            }
        }
        assert!(it.kept.0.lock().is_empty(), "an empty list is not cached");
    }

    #[tokio::test]
    async fn unused_lists_are_removed_from_the_cache() {
        let it = It::new(GROUP_MAX);
        it.answer(false).await;
        it.kept.forget(Instant::now() + KEPT_FOR / 2);
        assert_eq!(it.kept.0.lock().len(), 1);
        it.kept.forget(Instant::now() + KEPT_FOR + KEPT_FOR);
        assert!(it.kept.0.lock().is_empty());
        assert!(it.items.iter().all(|item| Arc::strong_count(item) == 1), "the cache keeps no references");
    }
}
