//! Seeded random numbers, so that a printed seed repeats a run's choices.

/// A generator whose sequence depends only on its seed.
#[derive(Clone, Debug)]
pub struct Rng(fastrand::Rng);

impl Rng {
    /// Starts the sequence for `seed`.
    pub fn new(seed: u64) -> Self {
        Self(fastrand::Rng::with_seed(seed))
    }

    /// Returns the next number.
    pub fn draw(&mut self) -> u64 {
        self.0.u64(..)
    }

    /// Returns a number in `0..end`.
    ///
    /// # Panics
    /// If `end` is 0.
    pub fn below(&mut self, end: u64) -> u64 {
        self.0.u64(..end)
    }
}
