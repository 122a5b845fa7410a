//! A queue that is kept in chunks, so that it never moves its items to grow or to shrink.
//!
//! A busy group has the locations of some 70,000 entries in memory, and loses most of them with each purge. A
//! single block would be copied whenever it doubles, into megabytes of fresh pages, while all groups wait for
//! the WAL's lock. The allocator reuses chunks.

use std::collections::VecDeque;

/// Items in a full chunk.
const CHUNK: usize = if cfg!(test) { 8 } else { 512 };

/// See the module.
#[derive(Debug)]
pub struct Chunked<T> {
    /// None is empty, and all but the first and the last are full.
    chunks: VecDeque<Vec<T>>,
    len: usize,
}

/// Items that were taken out, in their order.
pub type Removed<T> = Vec<Vec<T>>;

impl<T> Default for Chunked<T> {
    fn default() -> Self {
        Self { chunks: VecDeque::new(), len: 0 }
    }
}

impl<T> Chunked<T> {
    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The chunk of the item with this number, and its place there.
    fn place(&self, at: usize) -> (usize, usize) {
        match at.checked_sub(self.chunks.front().map_or(0, Vec::len)) {
            None => (0, at),
            Some(beyond) => (1 + beyond / CHUNK, beyond % CHUNK),
        }
    }

    pub fn get(&self, at: usize) -> Option<&T> {
        let (chunk, at) = self.place(at);
        self.chunks.get(chunk)?.get(at)
    }

    pub fn get_mut(&mut self, at: usize) -> Option<&mut T> {
        let (chunk, at) = self.place(at);
        self.chunks.get_mut(chunk)?.get_mut(at)
    }

    pub fn last(&self) -> Option<&T> {
        self.chunks.back()?.last()
    }

    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &T> {
        self.chunks.iter().flatten()
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.chunks.iter_mut().flatten()
    }

    /// How many items are `before`, given that all of those come first.
    pub fn partition_point(&self, before: impl Fn(&T) -> bool) -> usize {
        let whole = self.chunks.partition_point(|chunk| chunk.last().is_some_and(&before));
        let Some(chunk) = self.chunks.get(whole) else { return self.len };
        let earlier = whole.checked_sub(1).map_or(0, |full| self.chunks[0].len() + full * CHUNK);
        earlier + chunk.partition_point(before)
    }

    pub fn push(&mut self, item: T) {
        self.len += 1;
        match self.chunks.back_mut() {
            Some(last) if last.len() < CHUNK => last.push(item),
            last => {
                // Most groups never fill one.
                let mut chunk = Vec::with_capacity(if last.is_some() { CHUNK } else { 0 });
                chunk.push(item);
                self.chunks.push_back(chunk);
            }
        }
    }

    /// Takes out this many items at the front, or all that there are.
    pub fn take_first(&mut self, count: usize) -> Removed<T> {
        if count >= self.len {
            return std::mem::take(self).chunks.into();
        }
        let (whole, more) = self.place(count);
        let mut taken: Removed<T> = self.chunks.drain(..whole).collect();
        if more > 0 {
            let kept = self.chunks[0].split_off(more);
            taken.push(std::mem::replace(&mut self.chunks[0], kept));
        }
        self.len -= count;
        taken
    }

    /// Takes out all items after this many.
    pub fn take_after(&mut self, count: usize) -> Removed<T> {
        if count >= self.len {
            return Removed::new();
        }
        let (chunk, at) = self.place(count);
        let mut taken = Removed::new();
        if at > 0 {
            taken.push(self.chunks[chunk].split_off(at));
        }
        taken.extend(self.chunks.drain(chunk + usize::from(at > 0)..));
        self.len = count;
        taken
    }
}

impl<T> FromIterator<T> for Chunked<T> {
    fn from_iter<I: IntoIterator<Item = T>>(items: I) -> Self {
        let mut all = Self::default();
        items.into_iter().for_each(|item| all.push(item));
        all
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn behaves_like_a_vec(steps in prop::collection::vec((0..4, 0..5 * CHUNK), 0..40)) {
            let (mut chunked, mut plain, mut numbers) = (Chunked::default(), Vec::new(), 0..);
            for (step, count) in steps {
                let within = count.min(plain.len());
                match step {
                    0 => prop_assert_eq!(chunked.take_first(count).concat(), Vec::from_iter(plain.drain(..within))),
                    1 => prop_assert_eq!(chunked.take_after(count).concat(), plain.split_off(within)),
                    _ => numbers.by_ref().take(count).for_each(|number: u32| {
                        chunked.push(number);
                        plain.push(number);
                    }),
                }
                prop_assert!(chunked.iter().eq(&plain));
                prop_assert_eq!((chunked.len(), chunked.last()), (plain.len(), plain.last()));
                for at in 0..=plain.len() + CHUNK {
                    prop_assert_eq!(chunked.get(at), plain.get(at));
                    let before = |number: &u32| plain.get(at).is_none_or(|first| number < first);
                    prop_assert_eq!(chunked.partition_point(before), at.min(plain.len()));
                }
            }
        }
    }
}
