//! Bootstrapping, recovering, starting and stopping a node.

pub(super) mod anew;
mod background;
pub(super) mod founding;
pub(super) mod lifecycle;
pub(super) mod recovery;
pub(super) mod replaying;
pub(super) mod survivors;

pub(super) use holdfast_node::directory::renaming;
