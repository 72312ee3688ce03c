//! Choices read from the fuzzer's input, one byte each, and zeros after its end.

pub struct Dice(std::vec::IntoIter<u8>);

impl Dice {
    pub fn new(choices: &[u8]) -> Self {
        Self(Vec::from(choices).into_iter())
    }

    pub fn below(&mut self, bound: u64) -> u64 {
        u64::from(self.0.next().unwrap_or(0)) * bound / 256
    }

    pub fn percent(&mut self, chance: u64) -> bool {
        self.below(100) < chance
    }

    pub fn pick<T: Copy>(&mut self, list: &[T]) -> T {
        list[self.below(list.len() as u64) as usize]
    }
}
