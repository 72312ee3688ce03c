//! The public Rust API of each released commit still compiles.
//!
//! Each `api.rs.in` was generated from that commit's rustdoc JSON. It names every
//! public path, types every function, constant and field, matches structs and enums
//! exhaustively, and implements every trait. If it stops compiling, so may a user's
//! program: change the library, not that file.

#![cfg(feature = "postgresql")]
#![allow(unused, deprecated, clippy::all)]

/// Compiles if the type has these traits.
macro_rules! implements {
    ($type:ty: $($bounds:tt)+) => {{
        fn check<T: ?Sized + $($bounds)+>() {}
        check::<$type>();
    }};
}

/// Compiles if the field has exactly this type.
macro_rules! fields {
    ($($field:ident: $type:ty),*) => {{ $(let _: &mut [$type] = std::slice::from_mut($field);)* }};
}

/// Compiles if the future can move between threads.
fn send<F: Future + Send>(future: F) -> F {
    future
}

/// An argument whose type has no public path.
fn any<T>() -> T {
    unreachable!("these functions are only compiled")
}

mod commit_95290b9 {
    include!("testdata/95290b9/api.rs.in");
}

mod commit_e4c60fc {
    use super::{any, send};
    include!("testdata/e4c60fc/api.rs.in");
}

mod commit_e18621d5 {
    use super::{any, send};
    include!("testdata/e18621d5/api.rs.in");
}

mod commit_cd6b7ffa {
    use super::{any, send};
    include!("testdata/cd6b7ffa/api.rs.in");
}
