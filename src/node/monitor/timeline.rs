//! The recent events of a cluster as one node saw them. They are kept in memory only.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::SystemTime;

use crate::lock::Lock;

const EVENTS_MAX: usize = 256;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum EventKind {
    /// A leader was elected, stepped down or was lost.
    Election,
    /// A member was added.
    Join,
    /// A member was removed.
    Removal,
    /// A member changed its vote or its address.
    Membership,
    /// The state was replaced.
    Restore,
    /// Corruption was found or repaired.
    Repair,
}

#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Event {
    /// When this node learned of it.
    pub time: SystemTime,
    pub kind: EventKind,
    /// What happened. It names nodes by `node_id` and holds no secret.
    pub message: String,
}

/// The newest events, oldest first.
#[derive(Debug, Default)]
pub struct Timeline(Mutex<VecDeque<Event>>);

impl Timeline {
    pub fn record(&self, kind: EventKind, message: String) {
        let mut events = self.0.locked();
        assert!(events.len() <= EVENTS_MAX);
        if events.len() == EVENTS_MAX {
            events.pop_front();
        }
        events.push_back(Event {
            time: SystemTime::now(),
            kind,
            message,
        });
    }

    pub fn events(&self) -> Vec<Event> {
        self.0.locked().iter().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_events_are_dropped() {
        let timeline = Timeline::default();
        (0..=EVENTS_MAX).for_each(|it| timeline.record(EventKind::Join, it.to_string()));
        let events = timeline.events();
        assert_eq!((events.len(), &*events[0].message), (EVENTS_MAX, "1"));
    }
}
