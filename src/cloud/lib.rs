//! Outbound HTTP, peer discovery and object storage.

use holdfast_formats::duration;

pub mod discovery;

pub mod depot;

#[doc(hidden)]
pub mod kms;
