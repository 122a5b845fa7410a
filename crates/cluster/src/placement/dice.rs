//! A fixed sequence of random-looking numbers (SplitMix64), so that a dry run shows the plan that will run.

#[derive(Clone, Default)]
pub(super) struct Dice(u64);

impl Dice {
    /// A number in `0..sides`; 0 if there are none.
    pub(super) fn below(&mut self, sides: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (((mixed >> 32) * sides as u64) >> 32) as usize
    }

    /// Each of `0..count` once, beginning anywhere.
    pub(super) fn rotation(&mut self, count: usize) -> impl Iterator<Item = usize> + use<> {
        let start = self.below(count);
        (start..count).chain(0..start)
    }
}
