//! What one run of the harness records, and the directory that holds it.

mod records;

pub use records::*;
