//! A view of the database together with the commits that have not reached it yet.

use std::collections::BTreeMap;
use std::io;
use std::ops::Bound;
use std::sync::{Arc, LazyLock};

use crate::lsm::database::{KeyIter, RowIter, StateView, UserKey, UserValue};

type SortedMap = BTreeMap<UserKey, Option<UserValue>>;
/// Sorted when it is first read.
pub type Above = LazyLock<SortedMap, Box<dyn FnOnce() -> SortedMap + Send>>;

/// Rows laid over a view: they replace and remove what is in it.
pub struct OverlaidView {
    pub below: Box<dyn StateView>,
    pub above: Arc<Above>,
}

impl StateView for OverlaidView {
    fn range(&self, from: &[u8], to: &[u8]) -> RowIter {
        self.lay_over(self.below.range(from, to), from, to)
    }

    fn get(&self, key: &[u8]) -> io::Result<Option<UserValue>> {
        self.above.get(key).map_or_else(|| self.below.get(key), |value| Ok(value.clone()))
    }

    fn keys(&self, from: &[u8], to: &[u8]) -> KeyIter {
        let below = self.below.keys(from, to).map(|key| key.map(|key| (key, UserValue::empty())));
        Box::new(self.lay_over(Box::new(below), from, to).map(|row| row.map(|(key, _)| key)))
    }
}

impl OverlaidView {
    fn lay_over(&self, below: RowIter, from: &[u8], to: &[u8]) -> RowIter {
        let mut below = below.peekable();
        if from >= to {
            return Box::new(below);
        }
        let range = (Bound::Included(from), Bound::Excluded(to));
        let above = self.above.range::<[u8], _>(range);
        let above: Vec<_> = above.map(|(key, value)| (key.clone(), value.clone())).collect();
        let mut above = above.into_iter().peekable();
        Box::new(std::iter::from_fn(move || {
            loop {
                match (above.peek(), below.peek()) {
                    (None, _) | (_, Some(Err(_))) => return below.next(),
                    (Some((over, _)), Some(Ok((under, _)))) if over > under => return below.next(),
                    (Some((over, _)), Some(Ok((under, _)))) if over == under => drop(below.next()),
                    _ => {}
                }
                if let Some((key, Some(value))) = above.next() {
                    return Some(Ok((key, value)));
                }
            }
        }))
    }
}
