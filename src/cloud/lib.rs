//! Outbound HTTP, peer discovery and object storage.

use holdfast_formats::duration;

#[doc(hidden)]
pub mod outbound;

pub mod discovery;

pub mod depot;

#[doc(hidden)]
pub mod kms;
