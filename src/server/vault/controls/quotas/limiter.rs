//! Counts one quota's requests in a fixed window for each client address.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use super::Rule;

/// Further addresses share one window, so a flood neither grows memory nor resets counts.
const CLIENTS_MAX: usize = 100_000;
const SWEEP_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct Limiter {
    windows: BTreeMap<Option<IpAddr>, Window>,
    swept: Option<Instant>,
}

#[derive(Clone, Copy)]
struct Window {
    ends: Instant,
    requests: u64,
}

pub(in crate::vault) struct Verdict {
    pub(in crate::vault) is_allowed: bool,
    limit: u64,
    remaining: u64,
    reset_seconds: u64,
}

impl Verdict {
    pub(in crate::vault) fn headers(&self) -> Vec<(&'static str, u64)> {
        let mut headers = vec![
            ("x-ratelimit-limit", self.limit),
            ("x-ratelimit-remaining", self.remaining),
            ("x-ratelimit-reset", self.reset_seconds),
        ];
        headers.extend((!self.is_allowed).then_some(("retry-after", self.reset_seconds)));
        headers
    }
}

impl Limiter {
    pub(super) fn take(&mut self, rule: &Rule, client: Option<IpAddr>, now: Instant) -> Verdict {
        if self.swept.is_none_or(|swept| SWEEP_INTERVAL < now - swept) {
            self.windows.retain(|_, window| now < window.ends);
            self.swept = Some(now);
        }
        let client = client
            .filter(|_| self.windows.len() < CLIENTS_MAX || self.windows.contains_key(&client));
        let limit = (rule.rate.round() as u64).max(1);
        let interval = Duration::from_nanos(rule.interval).max(Duration::from_secs(1));
        let fresh = Window {
            ends: now + interval,
            requests: 0,
        };
        let window = self.windows.entry(client).or_insert(fresh);
        if window.ends <= now {
            *window = fresh;
        }
        if window.requests == limit {
            window.ends = window
                .ends
                .max(now + Duration::from_nanos(rule.block_interval));
        }
        window.requests += 1;
        Verdict {
            is_allowed: window.requests <= limit,
            limit,
            remaining: limit.saturating_sub(window.requests),
            reset_seconds: (window.ends - now).as_secs_f64().ceil() as u64,
        }
    }
}
