//! Random numbers that depend only on a seed, on every machine.

#[derive(Debug)]
pub struct SeededRandom(blake3::OutputReader);

impl SeededRandom {
    /// `test` gives each test its own numbers for the same seed.
    pub fn new(test: &str, seed: u64) -> Self {
        let mut hasher = blake3::Hasher::new_derive_key(test);
        Self(hasher.update(&seed.to_le_bytes()).finalize_xof())
    }

    pub fn below(&mut self, end: usize) -> usize {
        let mut bytes = [0; 4];
        self.0.fill(&mut bytes);
        u32::from_le_bytes(bytes) as usize % end
    }

    pub fn percent(&mut self, chance: usize) -> bool {
        self.below(100) < chance
    }

    pub fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len())].clone()
    }

    pub fn shuffle<T>(&mut self, items: &mut [T]) {
        for last in (1..items.len()).rev() {
            items.swap(last, self.below(last + 1));
        }
    }
}
