//! What the models need of `node::data`.

pub mod identity {
    use crate::types::NodeId;

    /// Some number of its own for each short name.
    pub fn node_number(name: &str) -> NodeId {
        let shifted = |number: u64, byte: u8| number << 8 | u64::from(byte);
        NodeId(name.bytes().fold(0, shifted))
    }
}
