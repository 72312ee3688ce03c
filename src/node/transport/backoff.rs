//! Exponential backoff with jitter.

use std::time::Duration;

/// The step doubles from `min` to `max`. Each pause is between half a step and a full step, so that
/// peers do not retry in lockstep.
#[derive(Clone, Debug)]
pub struct Backoff {
    min: Duration,
    max: Duration,
    step: Duration,
}

impl Backoff {
    pub fn new(min: Duration, max: Duration) -> Self {
        assert!(min <= max, "shortest pause exceeds the longest");
        Self {
            min,
            max,
            step: min,
        }
    }

    pub fn reset(&mut self) {
        self.step = self.min;
    }

    /// The next pause; `random` places it within the step.
    pub fn pause(&mut self, random: u32) -> Duration {
        let half = self.step / 2;
        let pause = half + half.mul_f64(f64::from(random) / f64::from(u32::MAX));
        self.step = (self.step * 2).min(self.max);
        pause
    }
}

/// Jitter needs no secrecy, but reusing this generator saves a dependency.
pub fn jitter() -> u32 {
    let mut bytes = [0; 4];
    // On failure the pauses only lose their jitter.
    let _ = aws_lc_rs::rand::fill(&mut bytes);
    u32::from_le_bytes(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_up_to_the_limit_and_start_again() {
        let ms = Duration::from_millis;
        let mut backoff = Backoff::new(ms(100), ms(350));
        let pauses: Vec<_> = (0..4).map(|_| backoff.pause(u32::MAX)).collect();
        assert_eq!(pauses, [ms(100), ms(200), ms(350), ms(350)]);
        backoff.reset();
        assert_eq!(backoff.pause(0), ms(50));
    }
}
