//! Sorts more numbers than should be in memory, through a temporary file.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;
use std::fs::File;
use std::io::{self, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt;

const NUMBER_BYTES: usize = size_of::<u128>();
/// The numbers that are sorted in memory at a time. The runs of a merge share as many for their buffers.
const RUN_NUMBERS: usize = 1 << 16;

/// Collects numbers, and writes them out in sorted runs.
pub struct Sorter {
    numbers: Vec<u128>,
    run_numbers: usize,
    file: Option<File>,
    /// The bytes of `file` that each run occupies.
    runs: Vec<Range<u64>>,
}

impl Default for Sorter {
    fn default() -> Self {
        Self { numbers: Vec::new(), run_numbers: RUN_NUMBERS, file: None, runs: Vec::new() }
    }
}

impl Sorter {
    pub fn push(&mut self, number: u128) -> io::Result<()> {
        self.numbers.push(number);
        if self.numbers.len() != self.run_numbers {
            return Ok(());
        }
        // Without a temporary folder, as in a read-only container, the numbers stay in memory.
        self.file = self.file.take().or_else(|| tempfile::tempfile().ok());
        let Some(file) = &mut self.file else { return Ok(()) };
        self.numbers.sort_unstable();
        let mut writer = io::BufWriter::with_capacity(64 << 10, file);
        self.numbers.iter().try_for_each(|number| writer.write_all(&number.to_ne_bytes()))?;
        writer.flush()?;
        let start = self.runs.last().map_or(0, |run| run.end);
        self.runs.push(start..start + (self.numbers.len() * NUMBER_BYTES) as u64);
        self.numbers.clear();
        Ok(())
    }

    pub fn finish(mut self) -> io::Result<Sorted> {
        let buffer_bytes = (self.run_numbers / self.runs.len().max(1)).max(16) * NUMBER_BYTES;
        self.numbers.sort_unstable_by_key(|number| Reverse(*number));
        let mut runs = vec![Run { unread: 0..0, buffered: self.numbers, buffer_bytes }];
        runs.extend(self.runs.into_iter().map(|unread| Run { unread, buffered: Vec::new(), buffer_bytes }));
        let mut heads = BinaryHeap::new();
        for (index, run) in runs.iter_mut().enumerate() {
            heads.extend(run.pop(self.file.as_ref())?.map(|number| Reverse((number, index))));
        }
        Ok(Sorted { file: self.file, runs, heads })
    }
}

struct Run {
    unread: Range<u64>,
    /// In descending order.
    buffered: Vec<u128>,
    buffer_bytes: usize,
}

impl Run {
    fn pop(&mut self, file: Option<&File>) -> io::Result<Option<u128>> {
        if let Some(file) = file
            && self.buffered.is_empty()
        {
            let mut bytes =
                vec![0; (self.unread.end - self.unread.start).min(self.buffer_bytes as u64) as usize];
            file.read_exact_at(&mut bytes, self.unread.start)?;
            self.unread.start += bytes.len() as u64;
            let (numbers, _) = bytes.as_chunks::<NUMBER_BYTES>();
            self.buffered.extend(numbers.iter().rev().map(|number| u128::from_ne_bytes(*number)));
        }
        Ok(self.buffered.pop())
    }
}

/// Merges the runs.
pub struct Sorted {
    file: Option<File>,
    runs: Vec<Run>,
    /// The least number of each run that has any left, with the run's index.
    heads: BinaryHeap<Reverse<(u128, usize)>>,
}

impl Sorted {
    pub fn peek(&self) -> Option<u128> {
        self.heads.peek().map(|Reverse((number, _))| *number)
    }

    /// Removes the least number.
    pub fn pop(&mut self) -> io::Result<Option<u128>> {
        let Some(mut head) = self.heads.peek_mut() else { return Ok(None) };
        let Reverse((number, index)) = *head;
        match self.runs[index].pop(self.file.as_ref())? {
            Some(next) => *head = Reverse((next, index)),
            None => drop(PeekMut::pop(head)),
        }
        Ok(Some(number))
    }
}

#[cfg(test)]
mod tests {
    use xxhash_rust::xxh3::xxh3_128;

    use super::*;

    #[test]
    fn any_number_of_runs_is_merged() {
        for count in [0u32, 1, 99, 100, 101, 200, 2345] {
            let mut numbers: Vec<u128> = (0..count).map(|n| xxh3_128(&(n % 1500).to_le_bytes())).collect();
            let mut sorter = Sorter { run_numbers: 100, ..Sorter::default() };
            numbers.iter().for_each(|number| sorter.push(*number).unwrap());
            assert!(sorter.numbers.len() < 100);
            let mut sorted = sorter.finish().unwrap();
            numbers.sort_unstable();
            assert_eq!(std::iter::from_fn(|| sorted.pop().unwrap()).collect::<Vec<_>>(), numbers);
        }
    }
}
