//! Fakes and fuzz entry points. Compiled only with the feature `testing`, which the product does not enable.

pub mod faulty_disk;
pub mod fuzz;
pub(crate) mod simulated_state;

pub use simulated_state::SimulatedState;
