//! A core must survive whatever a peer says: lies, absurd numbers, messages of
//! no known protocol run. What it then believes is another matter.

use std::panic::{AssertUnwindSafe, catch_unwind};

use crate::dice::Dice;
use crate::forged::listen;

#[test]
fn nothing_a_peer_says_panics() {
    for seed in 0..500 {
        let survived = catch_unwind(AssertUnwindSafe(|| listen(Dice(seed), seed, 400)));
        assert!(survived.is_ok(), "seed {seed} of nonsense panics");
    }
}
